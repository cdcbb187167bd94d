/* The life of a connection: connect, receive a request, compute, reply, and wait after a fault. */
#include "hierfl_internal.h"

#define RETRY_MS 1000ul
#define MAX_RETRY_MS 300000ul
#define MAX_RETRY_DOUBLINGS 4
#define BUSY_MS 5000ul
#define FIRST_REFUSAL_MS 60000ul
#define MAX_REFUSAL_MS 3600000ul

hierfl_board *hierfl_create(void *buffer, size_t size, const hierfl_settings *settings,
                            const hierfl_callbacks *callbacks) {
    hierfl_board *board = hierfl_place_board(buffer, size);
    if (board) {
        board->settings = *settings;
        board->callbacks = *callbacks;
        board->refusal_ms = FIRST_REFUSAL_MS;
        hierfl_load_model(board);
    }
    return board;
}

void hierfl_set_table_rows(hierfl_board *board, uint32_t count) {
    board->table_rows = count;
}

static void disconnect(hierfl_board *board, uint32_t now_ms, uint32_t delay_ms) {
    if (board->phase != HIERFL_DISCONNECTED && board->callbacks.disconnect) {
        board->callbacks.disconnect(board->callbacks.context);
    }
    hierfl_drop_samples(board);
    hierfl_free_request(board);
    memset(&board->receiver, 0, sizeof board->receiver);
    memset(&board->sender, 0, sizeof board->sender);
    board->phase = HIERFL_DISCONNECTED;
    board->active_at = now_ms;
    board->delay_ms = delay_ms;
}

/* A failed `connect` may have blocked the owner's loop, which gets a multiple of that time back. */
static void delay_next_attempt(hierfl_board *board, uint32_t now_ms) {
    uint32_t blocked_ms = now_ms - board->active_at;
    board->failed_attempts += board->failed_attempts < MAX_RETRY_DOUBLINGS;
    bool is_long = blocked_ms > MAX_RETRY_MS >> board->failed_attempts;
    uint32_t delay_ms = is_long ? MAX_RETRY_MS : blocked_ms << board->failed_attempts;
    disconnect(board, now_ms, delay_ms < RETRY_MS ? RETRY_MS : delay_ms);
}

static hierfl_status connect_when_due(hierfl_board *board, uint32_t now_ms) {
    if (board->has_just_failed) {
        board->has_just_failed = false;
        delay_next_attempt(board, now_ms);
    }
    if (now_ms - board->active_at < board->delay_ms) {
        return HIERFL_OK;
    }
    board->pause_ms = 0;
    if (board->callbacks.connect && !board->callbacks.connect(board->callbacks.context)) {
        board->active_at = now_ms;
        board->has_just_failed = true;
        return hierfl_fail_with(board, HIERFL_ERROR_LINK, "the gateway cannot be reached");
    }
    board->failed_attempts = 0;
    if (board->settings.is_serial) {
        hierfl_queue_line(board, "\n#!\n"); /* the gateway must not wait for an earlier reply */
    }
    board->phase = HIERFL_CONNECTED;
    return HIERFL_WORKING;
}

/* Each refusal doubles the wait, so that a board that cannot take part spares battery and flash. */
static void back_off(hierfl_board *board, uint32_t now_ms) {
    hierfl_forget_summary(board);
    disconnect(board, now_ms, board->refusal_ms);
    board->paused_at = now_ms;
    board->pause_ms = board->refusal_ms;
    board->refusal_ms *= 2;
    if (board->refusal_ms > MAX_REFUSAL_MS) {
        board->refusal_ms = MAX_REFUSAL_MS;
    }
}

static hierfl_status compute(hierfl_board *board, uint32_t now_ms) {
    hierfl_status status = board->work(board);
    if (status == HIERFL_ERROR_REFUSED) {
        back_off(board, now_ms);
        return status;
    }
    if (status == HIERFL_WORKING) {
        if (now_ms - board->active_at >= BUSY_MS) {
            hierfl_queue_frame(board, HIERFL_KIND_BUSY, NULL, 0);
            board->active_at = now_ms;
        }
        return status;
    }
    board->phase = HIERFL_REPLYING;
    board->active_at = now_ms;
    if (status != HIERFL_OK) {
        hierfl_drop_samples(board); /* they or the trainer may be half made */
        board->kind = HIERFL_KIND_ERROR;
        board->reply = (uint8_t *)board->message;
        board->reply_size = strlen(board->message);
    } else if (board->kind == HIERFL_KIND_STEP || board->kind == HIERFL_KIND_FINISH) {
        board->refusal_ms = FIRST_REFUSAL_MS;
    }
    hierfl_queue_frame(board, board->kind, board->reply, board->reply_size);
    return status == HIERFL_OK ? HIERFL_WORKING : status;
}

/* Go on after a reply has left. */
static hierfl_status end_request(hierfl_board *board, uint32_t now_ms) {
    hierfl_free_request(board);
    board->phase = HIERFL_RECEIVING;
    if (board->has_finished) {
        disconnect(board, now_ms, RETRY_MS);
    } else if (board->kind == HIERFL_KIND_PAUSE) {
        board->paused_at = now_ms;
        if (board->pause_ms && !board->settings.is_serial) { /* a cable costs no energy */
            disconnect(board, now_ms, board->pause_ms);
        }
    }
    return HIERFL_WORKING;
}

static hierfl_status receive(hierfl_board *board, uint32_t now_ms) {
    bool is_whole;
    hierfl_status status = hierfl_receive_frame(board, &is_whole);
    if (is_whole) {
        board->phase = HIERFL_COMPUTING;
        board->work = hierfl_begin_request;
    }
    if (status == HIERFL_WORKING) { /* also for a part: with rare polls, a frame takes long */
        board->active_at = now_ms;
    }
    return status;
}

hierfl_status hierfl_poll(hierfl_board *board, uint32_t now_ms) {
    if (board->phase == HIERFL_DISCONNECTED) {
        bool has_finished = board->has_finished;
        board->has_finished = false;
        return has_finished ? HIERFL_FINISHED : connect_when_due(board, now_ms);
    }
    if (board->phase == HIERFL_CONNECTED) {
        board->phase = HIERFL_RECEIVING;
        board->active_at = now_ms;
    }
    bool is_sent;
    hierfl_status status = hierfl_send_queued(board, &is_sent);
    if (is_sent && board->phase == HIERFL_COMPUTING) {
        return compute(board, now_ms);
    }
    if (is_sent) {
        status = board->phase == HIERFL_REPLYING ? end_request(board, now_ms)
                                                 : receive(board, now_ms);
    }
    if (status >= HIERFL_OK && (now_ms - board->active_at) / 1000 >= board->settings.timeout_s) {
        status = hierfl_fail_with(board, HIERFL_ERROR_LINK, "the gateway is silent");
    }
    if (status < HIERFL_OK) {
        disconnect(board, now_ms, RETRY_MS);
    }
    return status;
}

uint32_t hierfl_get_pause_s(const hierfl_board *board, uint32_t now_ms) {
    uint32_t passed_ms = now_ms - board->paused_at;
    bool is_idle = board->phase == HIERFL_DISCONNECTED || board->phase == HIERFL_RECEIVING;
    return is_idle && passed_ms < board->pause_ms ? (board->pause_ms - passed_ms) / 1000 : 0;
}

const char *hierfl_get_message(const hierfl_board *board) {
    return board->message;
}
