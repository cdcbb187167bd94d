/* Passes each request to its handler, and answers those that need no computation. */
#include "hierfl_internal.h"

#define MAX_PAUSE_S 1000000ul /* far below the period of a clock of milliseconds with 32 bits */

/* Append a text that ends with an opening quote, a string with JSON's escapes, and the quote. */
static void append_json_string(hierfl_text *text, const char *start, const char *string) {
    static const char digits[] = "0123456789abcdef";
    hierfl_append(text, start);
    for (; *string; string++) {
        uint8_t byte = (uint8_t)*string;
        if (byte < ' ' || byte == '"' || byte == '\\') {
            char escape[] = {'\\', 'u', '0', '0', digits[byte >> 4], digits[byte & 15]};
            hierfl_append_bytes(text, escape, sizeof escape);
        } else {
            hierfl_append_bytes(text, string, 1);
        }
    }
    hierfl_append(text, "\"");
}

static hierfl_status end_text_reply(hierfl_board *board, const hierfl_text *text) {
    board->reply_size = text->length;
    return text->is_cut ? hierfl_fail(board, HIERFL_ERROR_MEMORY) : HIERFL_OK;
}

hierfl_status hierfl_reply_checksum(hierfl_board *board, uint32_t checksum) {
    if (!hierfl_allocate_reply(board, sizeof checksum)) {
        return hierfl_fail(board, HIERFL_ERROR_MEMORY);
    }
    memcpy(board->reply, &checksum, sizeof checksum);
    return HIERFL_OK;
}

static hierfl_status introduce(hierfl_board *board) {
    /* A newer gateway sends its own refusal. */
    if (hierfl_read_integer(&board->request, 1) < HIERFL_REVISION) {
        return hierfl_fail_with(board, HIERFL_ERROR_REFUSED,
                                "refused: upgrade hierfl at the gateway");
    }
    hierfl_text text = hierfl_allocate_text_reply(board, 0);
    append_json_string(&text, "{\"name\": \"", board->settings.name);
    append_json_string(&text, ", \"federation\": \"", board->settings.federation);
    append_json_string(&text, ", \"token\": \"", board->settings.token);
    hierfl_append(&text, ", \"model\": ");
    if (board->predictor) {
        hierfl_append_number(&text, board->predictor->checksum);
    } else {
        hierfl_append(&text, "null");
    }
    hierfl_append(&text, ", \"revision\": ");
    hierfl_append_number(&text, HIERFL_REVISION);
    hierfl_append(&text, "}");
    return end_text_reply(board, &text);
}

static hierfl_status list_columns(hierfl_board *board) {
    hierfl_text text = hierfl_allocate_text_reply(board, 0);
    for (size_t i = 0; i < board->settings.column_count; i++) {
        hierfl_append(&text, i ? "\n" : "");
        hierfl_append(&text, board->settings.columns[i]);
    }
    return end_text_reply(board, &text);
}

static hierfl_status note_pause(hierfl_board *board) {
    uint32_t seconds = hierfl_read_integer(&board->request, 4);
    if (!hierfl_is_read_whole(&board->request)) {
        return hierfl_fail(board, HIERFL_ERROR_FRAME);
    }
    hierfl_drop_samples(board);
    board->pause_ms = 1000 * (seconds < MAX_PAUSE_S ? seconds : MAX_PAUSE_S);
    return HIERFL_OK;
}

static hierfl_status note_refusal(hierfl_board *board) {
    hierfl_text text = hierfl_begin_message(board, "refused: ");
    if (board->request.at) {
        hierfl_append_bytes(&text, board->request.at, board->request.left);
    }
    return HIERFL_ERROR_REFUSED;
}

/* Store the weights if they have the request's checksum; without one, only end the run. */
static hierfl_status finish_run(hierfl_board *board) {
    hierfl_reader *request = &board->request;
    uint32_t checksum = hierfl_compute_checksum(&board->trainer->model);
    if (request->left) {
        uint32_t expected = hierfl_read_integer(request, 4);
        if (request->is_malformed ||
            !hierfl_is_alarm_size(&board->trainer->model, (uint32_t)request->left)) {
            return hierfl_fail(board, HIERFL_ERROR_FRAME);
        }
        if (expected != checksum) {
            return hierfl_reply_checksum(board, checksum);
        }
        hierfl_status status = hierfl_store_model(board, *request);
        if (status != HIERFL_OK) {
            return status;
        }
    }
    hierfl_forget_summary(board);
    board->has_finished = true;
    return hierfl_reply_checksum(board, checksum);
}

/* Return the handler of a request; NULL if the board has missed one that must come before. */
static hierfl_work find_handler(const hierfl_board *board) {
    bool has_model = board->trainer != NULL;
    bool can_train = has_model && board->trainer->has_samples;
    switch (board->kind) {
    case HIERFL_KIND_HELLO:
        return introduce;
    case HIERFL_KIND_PAUSE:
        return note_pause;
    case HIERFL_KIND_COLUMNS:
        return list_columns;
    case HIERFL_KIND_SUMMARIZE:
        return hierfl_summarize;
    case HIERFL_KIND_SPLIT:
        return board->samples ? hierfl_split : NULL;
    case HIERFL_KIND_WEIGHTS:
        return has_model ? hierfl_set_weights : NULL;
    case HIERFL_KIND_FINISH:
        return has_model ? finish_run : NULL;
    case HIERFL_KIND_ROUND:
        return can_train ? hierfl_begin_round : NULL;
    case HIERFL_KIND_STEP:
        return can_train ? hierfl_take_step : NULL;
    case HIERFL_KIND_SCALES:
        return can_train ? hierfl_set_scales : NULL;
    case HIERFL_KIND_EVALUATE:
        return can_train ? hierfl_evaluate : NULL;
    case HIERFL_KIND_MEASURE:
        return can_train ? hierfl_measure_inputs : NULL;
    case HIERFL_KIND_SCORE:
        return can_train ? hierfl_find_highest_scores : NULL;
    default:
        return NULL;
    }
}

/* Do the first piece of work on a request. A handler with more to do sets `work` and `job`. */
hierfl_status hierfl_begin_request(hierfl_board *board) {
    if (board->kind == HIERFL_KIND_ERROR) {
        return note_refusal(board);
    }
    if (!board->request.at) {
        return hierfl_fail(board, HIERFL_ERROR_MEMORY);
    }
    if (board->kind != HIERFL_KIND_HELLO) {
        board->pause_ms = 0;
    }
    if (board->kind == HIERFL_KIND_SETUP) {
        return hierfl_make_trainer(board, board->request);
    }
    hierfl_work handler = find_handler(board);
    if (!handler) {
        board->kind = HIERFL_KIND_ERROR; /* without a text, it says that the board has restarted */
        return HIERFL_OK;
    }
    return handler(board);
}
