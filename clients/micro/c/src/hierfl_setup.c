/* Makes a trainer or a predictor from the body of a SETUP, and checks every index in it.
 *
 * Its JSON is compact, and has only integers, strings, lists and `true`.
 */
#include "hierfl_internal.h"

#define MAX_INTEGER 65535l
#define ZERO_SIGN_BYTES 512

/* -- JSON ------------------------------------------------------------------------------------ */

static uint8_t take_character(hierfl_reader *json) {
    return (uint8_t)hierfl_read_integer(json, 1);
}

/* Skip a text if it comes next, and return whether it does. */
static bool skip_text(hierfl_reader *json, const char *text) {
    size_t length = strlen(text);
    bool is_next = length <= json->left && !memcmp(json->at, text, length);
    return is_next && hierfl_read_bytes(json, length);
}

/* Return the next key or value, and skip the colon, comma or bracket after it. */
static hierfl_reader take_item(hierfl_reader *json) {
    hierfl_reader item = {json->at, 0, false};
    size_t depth = 0;
    bool is_in_string = false;
    while (json->left) {
        uint8_t character = take_character(json);
        if (is_in_string && character == '\\') {
            take_character(json);
        } else if (character == '"') {
            is_in_string = !is_in_string;
        } else if (!is_in_string && (character == '[' || character == '{')) {
            depth++;
        } else if (!is_in_string && !depth && memchr(":,]}", character, 4)) {
            break;
        } else if (!is_in_string && (character == ']' || character == '}')) {
            depth--;
        }
        item.left = (size_t)(json->at - item.at);
    }
    return item;
}

/* Return the value of a key, which is given in quotes; it is empty if the object lacks the key. */
static hierfl_reader find_value(hierfl_reader json, const char *key) {
    skip_text(&json, "{");
    while (json.left) {
        hierfl_reader name = take_item(&json);
        hierfl_reader value = take_item(&json);
        if (skip_text(&name, key)) {
            return value;
        }
    }
    return json;
}

/* Return a key's list, from which `take_item` takes the items, and count them. */
static hierfl_reader find_list(hierfl_reader json, const char *key, size_t *count) {
    hierfl_reader list = find_value(json, key);
    if (!skip_text(&list, "[") || skip_text(&list, "]")) {
        list.left = 0;
    }
    *count = 0;
    for (hierfl_reader rest = list; rest.left; take_item(&rest)) {
        ++*count;
    }
    return list;
}

/* Return an integer; 0 if the item is empty, and more than MAX_INTEGER if it is anything else. */
static int32_t parse_integer(hierfl_reader item) {
    bool is_negative = skip_text(&item, "-");
    int32_t value = 0;
    while (item.left) {
        uint8_t digit = take_character(&item);
        value = 10 * value + (digit - '0');
        if (digit < '0' || digit > '9' || value > MAX_INTEGER) {
            return MAX_INTEGER + 1;
        }
    }
    return is_negative ? -value : value;
}

/* Read `count` integers, and return whether all are at least `min` and below `end`. */
static bool parse_integers(hierfl_reader list, int16_t *values, size_t count, int32_t min,
                           int32_t end) {
    for (size_t i = 0; i < count; i++) {
        int32_t value = parse_integer(take_item(&list));
        if (value < min || value >= end) {
            return false;
        }
        values[i] = (int16_t)value;
    }
    return true;
}

/* Write a string and a 0, which take at most one byte more than the item; return their end.
 * The gateway escapes only quotes, backslashes and control characters. */
static char *parse_string(hierfl_reader item, char *string) {
    static const char letters[] = "bfnrt";
    static const char controls[] = "\b\f\n\r\t";
    skip_text(&item, "\"");
    while (item.left > 1) {
        uint8_t character = take_character(&item);
        if (character == '\\' && skip_text(&item, "u00")) {
            uint8_t high = take_character(&item);
            uint8_t low = take_character(&item);
            character = (uint8_t)(16 * (high & 7) + (low & 15) + (low > '9' ? 9 : 0));
        } else if (character == '\\') {
            character = take_character(&item);
            const char *letter = (const char *)memchr(letters, character, sizeof letters - 1);
            character = letter ? (uint8_t)controls[letter - letters] : character;
        }
        *string++ = character ? (char)character : '?';
    }
    *string++ = 0;
    return string;
}

/* -- the model ------------------------------------------------------------------------------- */

static bool parse_task(hierfl_reader json, hierfl_model *model) {
    hierfl_reader task = find_value(json, "\"task\"");
    if (skip_text(&task, "\"classification\"")) {
        model->task = HIERFL_CLASSIFICATION;
        return true;
    }
    if (skip_text(&task, "\"regression\"")) {
        model->task = HIERFL_REGRESSION;
        return true;
    }
    model->task = HIERFL_RECONSTRUCTION;
    return skip_text(&task, "\"reconstruction\"") && model->input_count == model->output_count;
}

static hierfl_status make_layers(hierfl_board *board, hierfl_reader json, hierfl_model *model) {
    size_t count;
    hierfl_reader list = find_list(json, "\"sizes\"", &count);
    model->sizes = (int16_t *)hierfl_allocate(board, count, sizeof(int16_t));
    if (!model->sizes) {
        return HIERFL_ERROR_MEMORY;
    }
    if (count < 2 || !parse_integers(list, model->sizes, count, 1, HIERFL_MAX_WIDTH)) {
        return HIERFL_ERROR_FRAME;
    }
    model->layer_count = count - 1;
    model->input_count = (size_t)model->sizes[0];
    model->output_count = (size_t)model->sizes[count - 1];
    model->unit_count = model->input_count;
    uint32_t weight_count = 0;
    for (size_t i = 1; i < count; i++) {
        weight_count += (uint32_t)(model->sizes[i - 1] + 1) * (uint32_t)model->sizes[i];
        model->unit_count += (size_t)model->sizes[i];
        if (model->unit_count > HIERFL_MAX_WIDTH) {
            return HIERFL_ERROR_FRAME;
        }
    }
    model->weight_count = (size_t)weight_count;
    model->weights = hierfl_allocate_floats(board, weight_count);
    model->activations = hierfl_allocate_floats(board, model->unit_count);
    model->positions = (int16_t *)hierfl_allocate(board, model->input_count, sizeof(int16_t));
    return parse_task(json, model) ? HIERFL_OK : HIERFL_ERROR_FRAME;
}

/* Make all of a model but its positions and the values of its weights; `json` gets the first line.
 * The caller checks `lacking_bytes` after its own allocations, so that the message counts them. */
static hierfl_status make_model(hierfl_board *board, hierfl_reader setup, hierfl_model *model,
                                hierfl_reader *json) {
    const uint8_t *end = (const uint8_t *)memchr(setup.at, '\n', setup.left);
    if (!end) {
        return HIERFL_ERROR_FRAME;
    }
    *json = setup;
    json->left = (size_t)(end - setup.at);
    hierfl_read_bytes(&setup, json->left + 1);
    hierfl_status status = make_layers(board, *json, model);
    if (status != HIERFL_OK) {
        return status;
    }
    hierfl_reader balanced = find_value(*json, "\"balanced\"");
    size_t weighted = skip_text(&balanced, "true") ? model->output_count : 0;
    size_t targets = model->task == HIERFL_REGRESSION ? model->output_count : 0;
    size_t scaled = model->input_count + targets;
    model->scaling_count = 2 * scaled + weighted;
    model->means = hierfl_allocate_floats(board, model->scaling_count);
    if (board->lacking_bytes) {
        return HIERFL_OK;
    }
    hierfl_read_floats(&setup, model->means, model->scaling_count);
    model->deviations = model->means + scaled;
    model->class_weights = weighted ? model->deviations + scaled : NULL;
    model->outputs = model->activations + model->unit_count - model->output_count;
    return hierfl_is_read_whole(&setup) ? HIERFL_OK : HIERFL_ERROR_FRAME;
}

static bool parse_positions(hierfl_reader list, hierfl_model *model, size_t value_count) {
    int32_t end = (int32_t)value_count;
    return parse_integers(list, model->positions, model->input_count, -end, end);
}

/* -- the trainer ----------------------------------------------------------------------------- */

/* Add what only training needs, and check that the model fits the samples. */
static hierfl_status prepare_training(hierfl_board *board, hierfl_reader json,
                                      hierfl_reader positions) {
    hierfl_trainer *trainer = board->trainer;
    hierfl_model *model = &trainer->model;
    const hierfl_samples *samples = board->samples;
    size_t class_count;
    hierfl_reader classes = find_list(json, "\"classes\"", &class_count);
    for (size_t i = 0; i < model->layer_count; i++) {
        trainer->scale_count += (size_t)(model->sizes[i] + model->sizes[i + 1] + 1);
    }
    trainer->classes = (int16_t *)hierfl_allocate(board, class_count, sizeof(int16_t));
    trainer->state = hierfl_allocate_floats(board, model->weight_count);
    trainer->scales = hierfl_allocate_floats(board, trainer->scale_count);
    trainer->signs = (uint8_t *)hierfl_allocate(board, (model->weight_count + 7) / 8, 1);
    trainer->zero_signs = (uint8_t *)hierfl_allocate(board, ZERO_SIGN_BYTES, 1);
    trainer->expected = hierfl_allocate_floats(board, model->output_count);
    trainer->deltas = hierfl_allocate_floats(board, model->unit_count);
    if (board->lacking_bytes) {
        return HIERFL_ERROR_MEMORY;
    }
    bool has_classes = model->task == HIERFL_CLASSIFICATION;
    trainer->has_samples =
        parse_positions(positions, model, samples->value_count) &&
        parse_integers(classes, trainer->classes, class_count, 0, (int32_t)model->output_count) &&
        class_count == samples->class_count && has_classes == (class_count != 0) &&
        (model->task != HIERFL_REGRESSION || model->output_count < samples->value_count);
    return trainer->has_samples ? HIERFL_OK : HIERFL_ERROR_FRAME;
}

/* Answer a SETUP. Without positions or samples, the board can only receive a trained model. */
hierfl_status hierfl_make_trainer(hierfl_board *board, hierfl_reader setup) {
    hierfl_drop_trainer(board);
    hierfl_trainer *trainer = (hierfl_trainer *)hierfl_allocate(board, 1, sizeof *trainer);
    board->trainer = trainer;
    if (board->lacking_bytes) {
        return hierfl_fail(board, HIERFL_ERROR_MEMORY);
    }
    hierfl_reader json;
    hierfl_status status = make_model(board, setup, &trainer->model, &json);
    if (status == HIERFL_OK) {
        trainer->json_size = json.left + 1;
        trainer->json = (uint8_t *)hierfl_allocate(board, trainer->json_size, 1);
        if (trainer->json) {
            memcpy(trainer->json, json.at, trainer->json_size);
        }
    }
    if (status == HIERFL_OK && board->samples) {
        size_t count;
        hierfl_reader positions = find_list(json, "\"positions\"", &count);
        if (count) {
            bool fits = count == trainer->model.input_count;
            status = fits ? prepare_training(board, json, positions) : HIERFL_ERROR_FRAME;
        }
    }
    if (board->lacking_bytes) {
        status = HIERFL_ERROR_MEMORY;
    }
    return status == HIERFL_OK ? status : hierfl_fail(board, status);
}

/* -- the predictor --------------------------------------------------------------------------- */

/* Return a name's next letter or digit in lower case, or 0; all but ASCII counts as a letter. */
static uint8_t take_letter(const char **name) {
    while (**name) {
        uint8_t byte = (uint8_t)*(*name)++;
        if (byte >= 'A' && byte <= 'Z') {
            return (uint8_t)(byte - 'A' + 'a');
        }
        if ((byte >= 'a' && byte <= 'z') || (byte >= '0' && byte <= '9') || byte > 127) {
            return byte;
        }
    }
    return 0;
}

static bool has_same_letters(const char *first, const char *second) {
    uint8_t letter;
    do {
        letter = take_letter(&first);
        if (letter != take_letter(&second)) {
            return false;
        }
    } while (letter);
    return true;
}

/* Return the owner's column with this name, or else the only one with its letters and digits.
 * The model has the federation's spelling, which may be another device's spelling. */
static uint16_t find_column(const hierfl_settings *settings, const char *name) {
    size_t similar = 0;
    size_t similar_count = 0;
    size_t length = strlen(name);
    for (size_t i = 0; i < settings->column_count; i++) {
        const char *column = settings->columns[i];
        if (strlen(column) == length && !memcmp(column, name, length)) {
            return (uint16_t)i;
        }
        if (has_same_letters(column, name)) {
            similar = i;
            similar_count++;
        }
    }
    return similar_count == 1 ? (uint16_t)similar : HIERFL_ABSENT;
}

/* Read where each input is among the values that `hierfl_predict` makes. */
static bool parse_sources(hierfl_reader json, hierfl_model *model, size_t value_count) {
    size_t count;
    hierfl_reader sources = find_list(json, "\"sources\"", &count);
    if (count) {
        return count == model->input_count && parse_positions(sources, model, value_count);
    }
    for (size_t i = 0; i < model->input_count; i++) {
        model->positions[i] = (int16_t)i;
    }
    return model->input_count <= value_count;
}

/* Make all of a predictor but its alarm and the values of its weights. */
hierfl_status hierfl_make_predictor(hierfl_board *board, hierfl_reader setup,
                                    hierfl_predictor *predictor) {
    hierfl_model *model = &predictor->model;
    hierfl_reader json;
    hierfl_status status = make_model(board, setup, model, &json);
    if (status != HIERFL_OK) {
        return status;
    }
    size_t feature_count;
    size_t label_count;
    hierfl_reader columns = find_list(json, "\"columns\"", &feature_count);
    hierfl_reader labels = find_list(json, "\"labels\"", &label_count);
    int32_t window = parse_integer(find_value(json, "\"window\""));
    if (window < 0 || window == 1 || window > MAX_INTEGER || feature_count > HIERFL_MAX_WIDTH ||
        (model->task == HIERFL_CLASSIFICATION && label_count != model->output_count)) {
        return HIERFL_ERROR_FRAME;
    }
    size_t value_count = feature_count * (window ? HIERFL_STATISTICS : 1);
    predictor->feature_count = feature_count;
    predictor->window = (size_t)window;
    predictor->missing = (uint8_t)parse_integer(find_value(json, "\"missing\""));
    predictor->columns = (uint16_t *)hierfl_allocate(board, feature_count, sizeof(uint16_t));
    predictor->labels = (char *)hierfl_allocate(board, (uint32_t)labels.left + 1, 1);
    predictor->last_values = hierfl_allocate_floats(board, feature_count);
    predictor->series = hierfl_allocate_floats(board, (uint32_t)window);
    predictor->values = hierfl_allocate_floats(board, value_count);
    char *name = (char *)hierfl_allocate_for_request(board, (uint32_t)columns.left + 1, 1);
    if (board->lacking_bytes) {
        return HIERFL_ERROR_MEMORY;
    }
    for (size_t i = 0; i < feature_count; i++) {
        parse_string(take_item(&columns), name);
        predictor->columns[i] = find_column(&board->settings, name);
        predictor->last_values[i] = NAN;
    }
    for (char *label = predictor->labels; labels.left;) {
        label = parse_string(take_item(&labels), label);
    }
    return parse_sources(json, model, value_count) ? HIERFL_OK : HIERFL_ERROR_FRAME;
}
