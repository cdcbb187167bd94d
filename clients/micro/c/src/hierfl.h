/* hierfl's client for microcontrollers: it trains a model with other devices, and predicts with it.
 *
 *     static uint8_t buffer[HIERFL_BUFFER_BYTES];
 *     hierfl_board *board = hierfl_create(buffer, sizeof buffer, &settings, &callbacks);
 *     for (;;) {
 *         hierfl_poll(board, milliseconds());
 *         if (hierfl_predict(board, row, 1, &prediction) == HIERFL_OK) ...
 *         let_other_tasks_run();
 *     }
 *
 * The library has no heap, no global state and no input or output of its own. Calls for one board
 * must not overlap, so neither an interrupt nor a callback may make one. Texts are in UTF-8.
 */
#ifndef HIERFL_H
#define HIERFL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* The part of a buffer that does not depend on the model: structures, and the padding of arrays. */
#define HIERFL_STRUCTURE_BYTES (1158 + 140 * sizeof(void *))

/* The result of a call. Errors are negative, and `hierfl_poll` recovers from each by itself. */
typedef enum {
    HIERFL_OK = 0,              /* of hierfl_poll: there is nothing to do now */
    HIERFL_WORKING = 1,         /* the next piece of work is ready */
    HIERFL_FINISHED = 2,        /* a run has ended; its model is stored, if it has given one */
    HIERFL_ERROR_LINK = -1,     /* the gateway cannot be reached, is gone or is silent */
    HIERFL_ERROR_FRAME = -2,    /* a frame is damaged, or a request is malformed */
    HIERFL_ERROR_MEMORY = -3,   /* the buffer is too small for a frame or for the model */
    HIERFL_ERROR_REFUSED = -4,  /* the gateway does not admit the board, or cannot use its data */
    HIERFL_ERROR_ROWS = -5,     /* the rows cannot be read or used */
    HIERFL_ERROR_STORAGE = -6,  /* a file cannot be read or written */
    HIERFL_ERROR_NO_MODEL = -7, /* of hierfl_predict: no run has stored a model yet */
    HIERFL_ERROR_INPUT = -8     /* of hierfl_predict: a missing feature, or too few or many rows */
} hierfl_status;

/* Who the board is. `hierfl micro` writes the values into hierfl_settings.h. */
typedef struct {
    const char *name;           /* the board's name in the topology */
    const char *federation;     /* the topology's name */
    const char *token;          /* the secret of `hierfl run`; "" otherwise */
    uint32_t timeout_s;         /* after so long a silence, the board connects again */
    bool is_serial;             /* frames are lines of Base64, for a port of `gateway.serial` */
    const char *const *columns; /* the names of a row's values, in any order, with the targets */
    size_t column_count;
    uint32_t log_capacity; /* the size of a log that drops its oldest rows; 0: no row is dropped */
} hierfl_settings;

/* A row that the callback `read_row` fills. */
typedef struct {
    /* The number of rows that were ever recorded before the wanted one; below 2^28. A log that has
     * dropped this row gives its oldest instead, and sets that row's number. Numbers decide what is
     * held out, so a row must keep its own. */
    uint32_t number;
    float *values;       /* one for each column; NaN, which they are at first, if one is missing */
    size_t label_column; /* the column with the class; `column_count` if the task has no classes */
    const char *label;   /* the class; if it stays NULL, the whole number in `label_column` */
    bool begins_series;  /* set it after a gap in time, which no window may span */
    bool is_damaged;     /* set it to have the row left out and counted */
} hierfl_row;

/* The files in the owner's storage. hierfl_settings.h has their sizes. */
typedef enum {
    HIERFL_FILE_MODEL_0, /* models are written in turns, so that a power cut leaves one whole */
    HIERFL_FILE_MODEL_1,
    HIERFL_FILE_ROUND_0, /* the starts of the last three rounds */
    HIERFL_FILE_ROUND_1,
    HIERFL_FILE_ROUND_2,
    HIERFL_FILE_SUMMARY, /* spares the board reading its rows again after a lost connection */
    HIERFL_FILE_SAMPLES, /* the rows or windows of the present run */
    HIERFL_FILE_COUNT
} hierfl_file;

/* The owner's input and output. Each callback gets `context` as its first argument. */
typedef struct {
    void *context;

    /* Connect to the gateway, with the TLS handshake if there is one; return whether that worked.
     * The longer a failed attempt has blocked, the later comes the next. Both may be NULL for a
     * serial port. */
    bool (*connect)(void *context);
    void (*disconnect)(void *context);

    /* Move up to `size` bytes, and return their number: 0 if none can be moved now, and a negative
     * number if the connection is lost. `receive` must not wait. */
    int (*receive)(void *context, uint8_t *data, size_t size);
    int (*send)(void *context, const uint8_t *data, size_t size);

    /* Fill a row and return 1; return 0 if there is no such row yet, and -1 after an error. A run
     * asks for the rows once, in order, from number 0 on. */
    int (*read_row)(void *context, hierfl_row *row);

    /* Read exactly `size` bytes, and return whether that worked. Beyond a file's end, any bytes
     * will do as well, such as the bytes of erased flash. */
    bool (*read_file)(void *context, hierfl_file file, uint32_t offset, void *data, size_t size);

    /* One file at a time is written, in order. Offset 0 discards the file's old content, and gives
     * up any file that is not finished. After `finish_file`, the bytes must survive a power cut. */
    bool (*write_file)(void *context, hierfl_file file, uint32_t offset, const void *data,
                       size_t size);
    bool (*finish_file)(void *context, hierfl_file file);
} hierfl_callbacks;

/* The model's answer. Its pointers hold until the next `hierfl_predict` or `hierfl_poll`. */
typedef struct {
    const char *label;   /* classification: the class; otherwise NULL */
    const float *values; /* regression: the targets, in their own units; otherwise NULL */
    size_t value_count;
    float score;        /* reconstruction: how unusual the row is */
    bool has_threshold; /* whether the topology sets `evaluate.false_alarms` */
    float threshold;
    bool is_alarm; /* whether there is a threshold, and the score exceeds it */
} hierfl_prediction;

typedef struct hierfl_board hierfl_board;

/* Make a board in `buffer`, and load its stored model. Return NULL if the buffer cannot even hold
 * the board. Both structs are copied, but the texts that they point to must stay. */
hierfl_board *hierfl_create(void *buffer, size_t size, const hierfl_settings *settings,
                            const hierfl_callbacks *callbacks);

/* For a board with a log: its first `count` rows are a table that always stays. The numbers of the
 * log's rows follow theirs. Call this before the first poll. */
void hierfl_set_table_rows(hierfl_board *board, uint32_t count);

/* Do one short piece of work: connect, move a frame, compute with one sample, or write one file.
 * `now_ms` is any clock of milliseconds; it may wrap around. */
hierfl_status hierfl_poll(hierfl_board *board, uint32_t now_ms);

/* Apply the stored model, also during a run. `rows` has `row_count` rows, the oldest first, each
 * with a value for each of the settings' columns. The model finds its features among them by name,
 * and ignores the rest. `row_count` must be what `hierfl_count_input_rows` returns. */
hierfl_status hierfl_predict(hierfl_board *board, const float *rows, size_t row_count,
                             hierfl_prediction *prediction);

/* Return the number of rows that the stored model takes: 1, or its window; 0 without a model. */
size_t hierfl_count_input_rows(const hierfl_board *board);

/* Return the seconds for which the board may sleep without polling; 0 if it may not. */
uint32_t hierfl_get_pause_s(const hierfl_board *board, uint32_t now_ms);

/* Return the reason for the error that `hierfl_poll` has just returned. */
const char *hierfl_get_message(const hierfl_board *board);

#ifdef __cplusplus
}
#endif

#endif
