/* Turns the owner's rows into a file of samples, in which a step finds any of them at once.
 *
 * A sample in the file is its `uint32_t` number, and then its values.
 */
#include "hierfl_internal.h"

#define FIRST_LOG_NUMBER 0x10000000ul /* lower numbers belong to rows that always stay */
#define RANGE_BYTES 9
#define MAX_NUMERIC_LABEL 1e9f
#define LOWER_CASE_BIT 0x20

/* The start of the reply to SUMMARIZE. */
typedef struct {
    uint32_t samples;
    uint32_t left_out;
    uint32_t table_rows;
    uint32_t log_first;
    uint32_t log_end;
    uint32_t log_capacity;
} summary_counts;

/* The start of the file HIERFL_FILE_SUMMARY; the reply follows. */
typedef struct {
    uint32_t request_crc;
    uint32_t reply_size; /* 0: there is no summary */
} summary_header;

typedef struct {
    uint32_t request_crc;
    size_t feature_count;
    size_t column_count; /* the features, and then the targets */
    uint16_t *positions; /* of these among the owner's columns */
    bool has_classes;
    uint8_t missing;
    size_t window;
    uint32_t stride;

    uint32_t next_number;
    float *cells;       /* the owner's row */
    float *row;         /* its features and targets */
    float *lowest;      /* for each of these, the lowest of 0 and its readings so far */
    float *last_known;  /* for each feature */
    float *windows;     /* for each feature, its values in the last rows, the oldest first */
    uint32_t stretch;   /* the number of rows since a window could begin */
    uint32_t label_crc; /* of the stretch's class */
    char numeric_label[12];

    summary_counts *counts; /* these four are parts of the reply */
    hierfl_moments moments;
    float *changes;
    hierfl_text labels;
    float *last_values; /* for `changes` */
} summary_job;

typedef struct {
    uint32_t index;
    uint32_t first; /* these two are the range that was read last */
    uint32_t end;
    uint32_t *by_class;
} split_job;

static uint32_t locate_sample(const hierfl_samples *samples, uint32_t index) {
    return index * 4 * (1 + (uint32_t)samples->value_count);
}

static bool read_values(hierfl_board *board, uint32_t index) {
    hierfl_samples *samples = board->samples;
    if (!hierfl_read_file(board, HIERFL_FILE_SAMPLES, locate_sample(samples, index) + 4,
                          samples->values, samples->value_count * sizeof(float))) {
        return false;
    }
    /* The class becomes an index, and a damaged file must not lead out of an array. */
    float last = samples->values[samples->value_count - 1];
    return !samples->class_count || (last >= 0 && last < hierfl_to_float(samples->class_count));
}

/* Read the values of a side's sample into `board->samples->values`. */
bool hierfl_read_sample(hierfl_board *board, int side, uint32_t position) {
    const hierfl_samples *samples = board->samples;
    for (size_t i = 0; i < samples->span_count; i++) {
        const hierfl_span *span = &samples->spans[i];
        if (samples->sides[i] != side) {
            continue;
        }
        if (position < span->count) {
            return read_values(board, span->first + position);
        }
        position -= span->count;
    }
    return false;
}

/* -- one row --------------------------------------------------------------------------------- */

/* Count a row as left out. The first one's reason is kept, in case that no sample remains. */
static bool leave_out(hierfl_board *board, const hierfl_row *row, const char *reason,
                      size_t position) {
    summary_job *job = (summary_job *)board->job;
    job->stretch = 0;
    if (!job->counts->left_out++) {
        hierfl_text text = hierfl_begin_message(board, "its rows are left out: row ");
        hierfl_append_number(&text, row->number + 1);
        hierfl_append(&text, reason);
        if (position < board->settings.column_count) {
            hierfl_append(&text, board->settings.columns[position]);
        }
    }
    return false;
}

/* Return a row's class; NULL if it has none. */
static const char *get_label(summary_job *job, const hierfl_row *row) {
    const char *label = row->label;
    if (label) {
        size_t length = strlen(label);
        bool is_nan = length == 3 && (label[0] | LOWER_CASE_BIT) == 'n' &&
                      (label[1] | LOWER_CASE_BIT) == 'a' && (label[2] | LOWER_CASE_BIT) == 'n';
        return !length || is_nan || memchr(label, '\n', length) ? NULL : label;
    }
    float value = job->cells[job->positions[job->feature_count]];
    float magnitude = fabsf(value);
    if (!(magnitude < MAX_NUMERIC_LABEL) || (float)(int32_t)magnitude != magnitude) {
        return NULL;
    }
    hierfl_text text = {job->numeric_label, sizeof job->numeric_label, 0, false};
    hierfl_append(&text, value < 0 ? "-" : "");
    hierfl_append_number(&text, (uint32_t)(int32_t)magnitude);
    return job->numeric_label;
}

/* Return a feature or target of the owner's row; NaN for a code far below its earlier readings. */
static float read_number(summary_job *job, size_t i) {
    static const float codes[] = {-999,     -999.25f,  -999.9f, -999.99f, -9999,
                                  -9999.9f, -9999.99f, -99999,  -999999};
    if (job->positions[i] == HIERFL_ABSENT) {
        return NAN;
    }
    float value = job->cells[job->positions[i]];
    if (job->missing & HIERFL_BLANKS_CODES && hierfl_is_finite(value) && value < job->lowest[i]) {
        for (size_t code = 0; code < sizeof codes / sizeof *codes; code++) {
            if (value == codes[code] && value < 4 * job->lowest[i]) {
                return NAN;
            }
        }
        job->lowest[i] = value;
    }
    return value;
}

static bool parse_targets(hierfl_board *board, hierfl_row *row) {
    summary_job *job = (summary_job *)board->job;
    if (row->is_damaged) {
        return leave_out(board, row, " is damaged", HIERFL_ABSENT);
    }
    if (job->has_classes) {
        row->label = get_label(job, row);
        if (!row->label) {
            return leave_out(board, row, " has no class", HIERFL_ABSENT);
        }
        /* The owner's text lasts for one row, and a CRC tells classes apart without a copy. */
        uint32_t crc = hierfl_update_crc(0, row->label, strlen(row->label));
        if (crc != job->label_crc) {
            job->label_crc = crc;
            job->stretch = 0;
        }
        return true;
    }
    for (size_t i = job->feature_count; i < job->column_count; i++) {
        job->row[i] = read_number(job, i);
        if (!hierfl_is_finite(job->row[i])) {
            return leave_out(board, row, " has no finite number for ", job->positions[i]);
        }
    }
    return true;
}

static bool parse_features(hierfl_board *board, const hierfl_row *row) {
    summary_job *job = (summary_job *)board->job;
    const uint16_t *lacking = NULL;
    for (size_t i = 0; i < job->feature_count; i++) {
        float value = read_number(job, i);
        if (!hierfl_is_finite(value)) {
            value = job->last_known[i];
        } else if (job->missing & HIERFL_REPEATS_LAST) {
            job->last_known[i] = value;
        }
        if (!hierfl_is_finite(value) && !(job->missing & HIERFL_KEEPS_MISSING)) {
            lacking = &job->positions[i];
        }
        job->row[i] = value;
    }
    return !lacking || leave_out(board, row, " has no finite number for ", *lacking);
}

/* Add the parsed row to the windows; return whether it ends a sample, which is then in `values`. */
static bool make_sample(summary_job *job, float *values) {
    size_t windowed = job->window ? job->feature_count : 0;
    job->stretch++;
    for (size_t i = 0; i < windowed; i++) {
        float *series = job->windows + i * job->window;
        float later = job->row[i];
        for (size_t row = job->window; row--;) { /* each value moves one row into the past */
            float earlier = series[row];
            series[row] = later;
            later = earlier;
        }
    }
    if (job->window &&
        (job->stretch < job->window || (job->stretch - job->window) % job->stride)) {
        return false;
    }
    for (size_t i = 0; i < windowed; i++) {
        hierfl_compute_statistics(job->windows + i * job->window, job->window, values);
        values += HIERFL_STATISTICS;
    }
    memcpy(values, job->row + windowed, (job->column_count - windowed) * sizeof(float));
    return true;
}

/* Make the sample's last value its class's position in the board's list, which may grow. */
static hierfl_status number_class(hierfl_board *board, const char *label) {
    hierfl_text *labels = &((summary_job *)board->job)->labels;
    hierfl_samples *samples = board->samples;
    size_t length = strlen(label);
    size_t position = 0;
    for (const char *known = labels->data; position < samples->class_count; position++) {
        size_t known_length = 0;
        while (known[known_length] && known[known_length] != '\n') {
            known_length++;
        }
        if (known_length == length && !memcmp(known, label, length)) {
            break;
        }
        known += known_length + 1;
    }
    if (position == HIERFL_MAX_CLASSES) {
        return hierfl_fail_with(board, HIERFL_ERROR_ROWS, "its rows have more than 50 classes");
    }
    if (position == samples->class_count) {
        hierfl_append(labels, position ? "\n" : "");
        hierfl_append(labels, label);
        samples->class_count++;
    }
    samples->values[samples->value_count - 1] = hierfl_to_float(position);
    return labels->is_cut ? hierfl_fail(board, HIERFL_ERROR_MEMORY) : HIERFL_OK;
}

static hierfl_status store_sample(hierfl_board *board, uint32_t number) {
    summary_job *job = (summary_job *)board->job;
    hierfl_samples *samples = board->samples;
    for (size_t i = 0; i < samples->value_count; i++) {
        if (!isnan(samples->values[i])) {
            float change = samples->values[i] - job->last_values[i];
            job->changes[i] += job->moments.counts[i] ? change * change : 0;
            job->last_values[i] = samples->values[i];
        }
    }
    hierfl_add_to_moments(&job->moments, samples->values);
    uint32_t offset = locate_sample(samples, samples->count++);
    if (!hierfl_write_file(board, HIERFL_FILE_SAMPLES, offset, &number, 4) ||
        !hierfl_write_file(board, HIERFL_FILE_SAMPLES, offset + 4, samples->values,
                           samples->value_count * sizeof(float))) {
        return hierfl_fail(board, HIERFL_ERROR_STORAGE);
    }
    return HIERFL_WORKING;
}

/* Note a row in the counts, and return its number in the protocol. */
static uint32_t count_row(hierfl_board *board, const hierfl_row *row) {
    summary_counts *counts = ((summary_job *)board->job)->counts;
    if (!board->settings.log_capacity || row->number < board->table_rows) {
        counts->table_rows = row->number + 1;
        return row->number;
    }
    uint32_t in_log = row->number - board->table_rows;
    if (!counts->log_end) {
        counts->log_first = in_log;
    }
    counts->log_end = in_log + 1;
    counts->log_capacity = board->settings.log_capacity;
    return FIRST_LOG_NUMBER + in_log;
}

/* -- SUMMARIZE ------------------------------------------------------------------------------- */

/* Let the next SUMMARIZE read the rows again. */
void hierfl_forget_summary(hierfl_board *board) {
    summary_header header;
    hierfl_part part = {&header, sizeof header};
    if (hierfl_read_file(board, HIERFL_FILE_SUMMARY, 0, &header, sizeof header) &&
        header.reply_size) {
        header.reply_size = 0;
        hierfl_write_parts(board, HIERFL_FILE_SUMMARY, &part, 1);
    }
}

/* Take the stored reply if it answers this request, and return whether it does. */
static bool load_summary(hierfl_board *board) {
    summary_job *job = (summary_job *)board->job;
    size_t start = board->reply_size;
    summary_header header;
    if (!hierfl_read_file(board, HIERFL_FILE_SUMMARY, 0, &header, sizeof header) ||
        header.request_crc != job->request_crc || header.reply_size < start ||
        header.reply_size >= start + job->labels.size) {
        return false;
    }
    hierfl_part parts[] = {{&header, sizeof header}, {board->reply, (size_t)header.reply_size}};
    if (!hierfl_read_parts(board, HIERFL_FILE_SUMMARY, parts, 2)) {
        memset(board->reply, 0, parts[1].size);
        return false;
    }
    board->reply_size = parts[1].size;
    board->samples->count = job->counts->samples;
    for (size_t i = start; i < board->reply_size; i++) {
        board->samples->class_count += i == start || board->reply[i] == '\n';
    }
    return true;
}

static hierfl_status end_summary(hierfl_board *board) {
    const hierfl_callbacks *owner = &board->callbacks;
    summary_job *job = (summary_job *)board->job;
    uint32_t count = board->samples->count;
    if (job->counts->left_out && !count) {
        return HIERFL_ERROR_ROWS; /* `leave_out` has set the message */
    }
    job->counts->samples = count;
    hierfl_finish_moments(&job->moments);
    for (size_t i = 0; i < job->moments.width; i++) {
        job->moments.counts[i] = count - job->moments.counts[i]; /* the reply has the missing */
    }
    board->reply_size += job->labels.length;
    summary_header header = {job->request_crc, (uint32_t)board->reply_size};
    hierfl_part parts[] = {{&header, sizeof header}, {board->reply, board->reply_size}};
    /* The samples come first: a summary without them would be believed after a power cut. */
    if (count && !(owner->finish_file(owner->context, HIERFL_FILE_SAMPLES) &&
                   hierfl_write_parts(board, HIERFL_FILE_SUMMARY, parts, 2))) {
        return hierfl_fail(board, HIERFL_ERROR_STORAGE);
    }
    return HIERFL_OK;
}

static hierfl_status summarize_row(hierfl_board *board) {
    summary_job *job = (summary_job *)board->job;
    size_t cell_count = board->settings.column_count;
    size_t label_column = job->has_classes ? job->positions[job->feature_count] : cell_count;
    hierfl_row row = {job->next_number, job->cells, label_column, NULL, false, false};
    for (size_t i = 0; i < cell_count; i++) {
        job->cells[i] = NAN;
    }
    int found = board->callbacks.read_row(board->callbacks.context, &row);
    if (!found) {
        return end_summary(board);
    }
    if (found < 0 || row.number < job->next_number || row.number >= FIRST_LOG_NUMBER) {
        const char *problem =
            found < 0 ? "its rows cannot be read" : "read_row has set a wrong number";
        return hierfl_fail_with(board, HIERFL_ERROR_ROWS, problem);
    }
    if (row.begins_series || row.number != job->next_number || !row.number) {
        job->stretch = 0;
        for (size_t i = 0; i < job->feature_count; i++) {
            job->last_known[i] = NAN;
        }
    }
    job->next_number = row.number + 1;
    uint32_t number = count_row(board, &row);
    if (!parse_targets(board, &row) || !parse_features(board, &row) ||
        !make_sample(job, board->samples->values)) {
        return HIERFL_WORKING;
    }
    hierfl_status status = job->has_classes ? number_class(board, row.label) : HIERFL_OK;
    return status == HIERFL_OK ? store_sample(board, number) : status;
}

static hierfl_status parse_summary_request(hierfl_board *board, summary_job *job) {
    hierfl_reader *request = &board->request;
    job->request_crc = hierfl_update_crc(0, request->at, request->left);
    hierfl_read_integer(request, 4); /* the run's tag, which only serves to change the CRC */
    job->feature_count = (size_t)hierfl_read_integer(request, 2);
    job->has_classes = hierfl_read_integer(request, 1) != 0;
    job->missing = (uint8_t)hierfl_read_integer(request, 1);
    job->window = (size_t)hierfl_read_integer(request, 2);
    job->stride = hierfl_read_integer(request, 4);
    job->column_count = request->left / 2;
    job->positions = (uint16_t *)hierfl_allocate_for_request(board, job->column_count, 2);
    if (!job->positions) {
        return HIERFL_ERROR_MEMORY;
    }
    for (size_t i = 0; i < job->column_count; i++) {
        job->positions[i] = (uint16_t)hierfl_read_integer(request, 2);
        bool is_absent = job->positions[i] == HIERFL_ABSENT && i < job->feature_count;
        request->is_malformed |= !is_absent && job->positions[i] >= board->settings.column_count;
    }
    bool has_columns = job->feature_count && job->feature_count <= job->column_count &&
                       job->column_count <= HIERFL_MAX_WIDTH &&
                       (!job->has_classes || job->column_count == job->feature_count + 1);
    bool has_valid_window = !job->window || (job->window >= 2 && job->stride);
    bool is_valid = hierfl_is_read_whole(request) && has_columns && has_valid_window;
    return is_valid ? HIERFL_OK : HIERFL_ERROR_FRAME;
}

hierfl_status hierfl_summarize(hierfl_board *board) {
    hierfl_drop_samples(board);
    board->samples = (hierfl_samples *)hierfl_allocate(board, 1, sizeof(hierfl_samples));
    summary_job *job = (summary_job *)hierfl_allocate_for_request(board, 1, sizeof *job);
    hierfl_status status =
        board->lacking_bytes ? HIERFL_ERROR_MEMORY : parse_summary_request(board, job);
    if (status != HIERFL_OK) {
        return hierfl_fail(board, status);
    }
    size_t windowed = job->window ? job->feature_count : 0;
    size_t width = job->column_count + (HIERFL_STATISTICS - 1) * windowed;
    board->samples->value_count = width;
    board->samples->values = hierfl_allocate_floats(board, width);
    job->cells = hierfl_allocate_request_floats(board, board->settings.column_count);
    job->row = hierfl_allocate_request_floats(board, job->column_count);
    job->lowest = hierfl_allocate_request_floats(board, job->column_count);
    job->last_known = hierfl_allocate_request_floats(board, job->feature_count);
    job->windows = hierfl_allocate_request_floats(board, (uint32_t)windowed * job->window);
    job->last_values = hierfl_allocate_request_floats(board, width);
    job->moments.origins = hierfl_allocate_request_floats(board, width);
    job->labels = hierfl_allocate_text_reply(board, sizeof(summary_counts) + 16 * (uint32_t)width);
    if (board->lacking_bytes) {
        return hierfl_fail(board, HIERFL_ERROR_MEMORY);
    }
    job->counts = (summary_counts *)(void *)board->reply;
    job->moments.width = width;
    job->moments.counts = (uint32_t *)(job->counts + 1);
    job->moments.means = (float *)(job->moments.counts + width);
    job->moments.squares = job->moments.means + width;
    job->changes = job->moments.squares + width;
    board->job = job;
    if (load_summary(board)) {
        return HIERFL_OK;
    }
    hierfl_forget_summary(board);
    board->work = summarize_row;
    return HIERFL_WORKING;
}

/* -- SPLIT ----------------------------------------------------------------------------------- */

static hierfl_status split_sample(hierfl_board *board) {
    split_job *job = (split_job *)board->job;
    hierfl_samples *samples = board->samples;
    if (job->index == samples->count) {
        memcpy(board->reply, samples->side_counts, sizeof samples->side_counts);
        return HIERFL_OK;
    }
    uint32_t index = job->index++;
    uint32_t offset = locate_sample(samples, index);
    uint32_t number;
    if (!hierfl_read_file(board, HIERFL_FILE_SAMPLES, offset, &number, 4) ||
        !read_values(board, index)) {
        return hierfl_fail(board, HIERFL_ERROR_STORAGE);
    }
    /* Numbers ascend, so the samples of a range are consecutive. */
    while (number >= job->end && board->request.left) {
        job->first = hierfl_read_integer(&board->request, 4);
        job->end = hierfl_read_integer(&board->request, 4);
        samples->sides[samples->span_count++] = hierfl_read_integer(&board->request, 1) != 0;
    }
    if (number >= job->first && number < job->end) {
        hierfl_span *span = &samples->spans[samples->span_count - 1];
        int side = samples->sides[samples->span_count - 1];
        if (!span->count++) {
            span->first = index;
        }
        samples->side_counts[side]++;
        if (samples->class_count && side == HIERFL_TRAINING) {
            job->by_class[(int)samples->values[samples->value_count - 1]]++;
        }
    }
    return HIERFL_WORKING;
}

hierfl_status hierfl_split(hierfl_board *board) {
    hierfl_samples *samples = board->samples;
    size_t range_count = board->request.left / RANGE_BYTES;
    if (board->request.left % RANGE_BYTES) {
        return hierfl_fail(board, HIERFL_ERROR_FRAME);
    }
    hierfl_drop_trainer(board);
    hierfl_free_from(board, samples->spans);
    samples->spans = (hierfl_span *)hierfl_allocate(board, range_count, sizeof(hierfl_span));
    samples->sides = (uint8_t *)hierfl_allocate(board, range_count, 1);
    samples->span_count = 0;
    memset(samples->side_counts, 0, sizeof samples->side_counts);
    split_job *job = (split_job *)hierfl_allocate_for_request(board, 1, sizeof *job);
    hierfl_allocate_reply(board, 4 * (2 + (uint32_t)samples->class_count));
    if (board->lacking_bytes) {
        return hierfl_fail(board, HIERFL_ERROR_MEMORY);
    }
    job->by_class = (uint32_t *)(void *)board->reply + 2;
    board->job = job;
    board->work = split_sample;
    return HIERFL_WORKING;
}
