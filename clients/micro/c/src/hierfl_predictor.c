/* Stores the model of a run, loads it, and predicts with it.
 *
 * A model's file has a `model_header`, the body of the SETUP, the weights, the alarm and a CRC.
 * A new model replaces the one before the last, so that a power cut leaves the last one whole.
 */
#include "hierfl_internal.h"

typedef struct {
    uint32_t generation; /* the other file's generation plus 1 when this one was written */
    uint32_t setup_size;
    uint32_t alarm_size;
} model_header;

static hierfl_file get_other_file(hierfl_file file) {
    return file == HIERFL_FILE_MODEL_0 ? HIERFL_FILE_MODEL_1 : HIERFL_FILE_MODEL_0;
}

/* Return a file's header; zeros if it has none. */
static model_header read_header(hierfl_board *board, hierfl_file file) {
    model_header header;
    if (!hierfl_read_file(board, file, 0, &header, sizeof header)) {
        memset(&header, 0, sizeof header);
    }
    return header;
}

static hierfl_status read_model(hierfl_board *board, hierfl_predictor *predictor) {
    hierfl_model *model = &predictor->model;
    model_header header = read_header(board, predictor->file);
    if (!header.setup_size || header.setup_size > HIERFL_MAX_BODY_BYTES) {
        return HIERFL_ERROR_STORAGE;
    }
    uint8_t *body = (uint8_t *)hierfl_allocate_for_request(board, header.setup_size, 1);
    if (!body) {
        return HIERFL_ERROR_MEMORY;
    }
    hierfl_reader setup = {body, (size_t)header.setup_size, false};
    if (!hierfl_read_file(board, predictor->file, sizeof header, body, setup.left)) {
        return HIERFL_ERROR_STORAGE;
    }
    hierfl_status status = hierfl_make_predictor(board, setup, predictor);
    if (status != HIERFL_OK) {
        return status;
    }
    if (!hierfl_is_alarm_size(model, header.alarm_size)) {
        return HIERFL_ERROR_STORAGE;
    }
    predictor->alarm = hierfl_allocate_floats(board, header.alarm_size / 4);
    predictor->alarm_count = (size_t)(header.alarm_size / 4);
    if (!predictor->alarm) {
        return HIERFL_ERROR_MEMORY;
    }
    hierfl_part parts[] = {
        {&header, sizeof header},
        {body, setup.left},
        {model->weights, model->weight_count * sizeof(float)},
        {predictor->alarm, predictor->alarm_count * sizeof(float)},
    };
    if (!hierfl_read_parts(board, predictor->file, parts, 4)) {
        return HIERFL_ERROR_STORAGE;
    }
    predictor->checksum = hierfl_compute_checksum(model);
    return HIERFL_OK;
}

/* Replace all that is in the buffer by a file's model; after an error, there is none. */
static hierfl_status load_file(hierfl_board *board, hierfl_file file) {
    hierfl_drop_samples(board);
    hierfl_free_from(board, board->memory_start);
    hierfl_free_request(board);
    hierfl_predictor *predictor = (hierfl_predictor *)hierfl_allocate(board, 1, sizeof *predictor);
    hierfl_status status = HIERFL_ERROR_MEMORY;
    if (predictor) {
        predictor->file = file;
        status = read_model(board, predictor);
    }
    board->predictor = status == HIERFL_OK ? predictor : NULL;
    if (status != HIERFL_OK) {
        hierfl_free_from(board, predictor);
    }
    return status;
}

/* Load the latest model that is whole, if there is one. */
void hierfl_load_model(hierfl_board *board) {
    uint32_t first = read_header(board, HIERFL_FILE_MODEL_0).generation;
    uint32_t second = read_header(board, HIERFL_FILE_MODEL_1).generation;
    hierfl_file latest = second == first + 1 ? HIERFL_FILE_MODEL_1 : HIERFL_FILE_MODEL_0;
    if (load_file(board, latest) != HIERFL_OK) {
        load_file(board, get_other_file(latest));
    }
    hierfl_free_request(board);
}

/* Store the trainer's model, and read it back as the predictor. That frees the request. */
hierfl_status hierfl_store_model(hierfl_board *board, hierfl_reader alarm) {
    const hierfl_trainer *trainer = board->trainer;
    hierfl_file kept = board->predictor ? board->predictor->file : HIERFL_FILE_MODEL_1;
    hierfl_file file = get_other_file(kept);
    size_t scaling_size = trainer->model.scaling_count * sizeof(float);
    model_header header = {read_header(board, kept).generation + 1,
                           (uint32_t)(trainer->json_size + scaling_size), (uint32_t)alarm.left};
    uint32_t checksum = hierfl_compute_checksum(&trainer->model);
    hierfl_part parts[] = {
        {&header, sizeof header},
        {trainer->json, trainer->json_size},
        {trainer->model.means, scaling_size},
        {trainer->model.weights, trainer->model.weight_count * sizeof(float)},
        {(void *)alarm.at, alarm.left},
    };
    bool is_written = hierfl_write_parts(board, file, parts, 5);
    hierfl_status status = is_written ? load_file(board, file) : HIERFL_ERROR_STORAGE;
    if (status == HIERFL_OK && board->predictor->checksum != checksum) {
        status = HIERFL_ERROR_STORAGE; /* the file still has an earlier model */
    }
    if (status != HIERFL_OK) {
        hierfl_fail(board, status);
        hierfl_load_model(board);
    }
    hierfl_free_request(board);
    return status;
}

size_t hierfl_count_input_rows(const hierfl_board *board) {
    if (!board->predictor) {
        return 0;
    }
    return board->predictor->window ? board->predictor->window : 1;
}

/* Make a sample's values from the owner's rows; return false if a feature stays missing. */
static bool read_features(hierfl_board *board, const float *rows, size_t row_count) {
    hierfl_predictor *predictor = board->predictor;
    bool is_complete = true;
    for (size_t i = 0; i < predictor->feature_count; i++) {
        size_t column = predictor->columns[i];
        float *series = predictor->window ? predictor->series : predictor->values + i;
        for (size_t row = 0; row < row_count; row++) {
            size_t position = row * board->settings.column_count + column;
            float value = column == HIERFL_ABSENT ? NAN : rows[position];
            if (!hierfl_is_finite(value)) {
                value = predictor->last_values[i];
            } else if (predictor->missing & HIERFL_REPEATS_LAST) {
                predictor->last_values[i] = value;
            }
            is_complete = is_complete && hierfl_is_finite(value);
            series[row] = value;
        }
        if (predictor->window) {
            hierfl_compute_statistics(series, row_count, predictor->values + HIERFL_STATISTICS * i);
        }
    }
    return is_complete || (predictor->missing & HIERFL_KEEPS_MISSING);
}

hierfl_status hierfl_predict(hierfl_board *board, const float *rows, size_t row_count,
                             hierfl_prediction *prediction) {
    hierfl_predictor *predictor = board->predictor;
    memset(prediction, 0, sizeof *prediction);
    if (!predictor) {
        return HIERFL_ERROR_NO_MODEL;
    }
    if (row_count != hierfl_count_input_rows(board) || !read_features(board, rows, row_count)) {
        return HIERFL_ERROR_INPUT;
    }
    hierfl_model *model = &predictor->model;
    hierfl_set_inputs(model, predictor->values);
    if (model->task == HIERFL_RECONSTRUCTION) {
        prediction->score = hierfl_compute_score(model, predictor->alarm, predictor->alarm_count);
        if (predictor->alarm_count) {
            prediction->has_threshold = true;
            prediction->threshold = predictor->alarm[0];
            /* An overflow gives NaN, which must raise the alarm as well. */
            prediction->is_alarm = !(prediction->score <= prediction->threshold);
        }
        return HIERFL_OK;
    }
    hierfl_compute_outputs(model);
    if (model->task == HIERFL_CLASSIFICATION) {
        prediction->label = predictor->labels;
        for (size_t earlier = hierfl_find_largest_output(model); earlier; earlier--) {
            prediction->label += strlen(prediction->label) + 1;
        }
        return HIERFL_OK;
    }
    for (size_t i = 0; i < model->output_count; i++) {
        size_t scaled = model->input_count + i;
        model->outputs[i] = model->outputs[i] * model->deviations[scaled] + model->means[scaled];
    }
    prediction->values = model->outputs;
    prediction->value_count = model->output_count;
    return HIERFL_OK;
}
