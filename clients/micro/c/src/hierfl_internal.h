/* What the library's files share; programs include hierfl.h. micro-protocol.md has the terms.
 *
 * The code must also work where `int` and `size_t` have 16 bits. It uses few functions of string.h,
 * since each takes up to 200 bytes of flash.
 */
#ifndef HIERFL_INTERNAL_H
#define HIERFL_INTERNAL_H

#include <math.h>
#include <string.h>

#include "hierfl.h"

/* Numbers are copied between frames and memory as they are. */
#if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "hierfl needs a little-endian processor"
#endif
#ifdef __FAST_MATH__
#error "hierfl needs NaN and exactly rounded sums: compile it without -ffast-math and -Ofast"
#endif

#define HIERFL_VERSION 1
#define HIERFL_REVISION 2
#define HIERFL_HEADER_BYTES 6
#define HIERFL_CRC_BYTES 4
#define HIERFL_MAX_BODY_BYTES 0xFFFFu
#define HIERFL_MAX_CLASSES 50
#define HIERFL_MAX_WIDTH 2000     /* the inputs, hidden units and outputs of a model together */
#define HIERFL_STATISTICS 5       /* the values that a window has for each feature */
#define HIERFL_ABSENT 0xFFFFu     /* the position of a column that the rows lack */
#define HIERFL_MESSAGE_BYTES 240

/* The kinds of messages. A reply has the kind of its request, or ERROR. */
enum {
    HIERFL_KIND_HELLO = 1,
    HIERFL_KIND_COLUMNS = 2,
    HIERFL_KIND_SUMMARIZE = 3,
    HIERFL_KIND_SETUP = 4,
    HIERFL_KIND_WEIGHTS = 5,
    HIERFL_KIND_ROUND = 6,
    HIERFL_KIND_STEP = 7,
    HIERFL_KIND_SCALES = 8,
    HIERFL_KIND_EVALUATE = 9,
    HIERFL_KIND_FINISH = 10,
    HIERFL_KIND_ERROR = 11,
    HIERFL_KIND_SPLIT = 12,
    HIERFL_KIND_MEASURE = 13,
    HIERFL_KIND_SCORE = 14,
    HIERFL_KIND_PAUSE = 15,
    HIERFL_KIND_BUSY = 16
};

/* The flags that say what becomes of a missing feature. */
enum { HIERFL_REPEATS_LAST = 1, HIERFL_KEEPS_MISSING = 2, HIERFL_BLANKS_CODES = 4 };

/* The two sides of a split. */
enum { HIERFL_TRAINING = 0, HIERFL_HELD_OUT = 1 };

typedef enum { HIERFL_CLASSIFICATION, HIERFL_REGRESSION, HIERFL_RECONSTRUCTION } hierfl_task;

/* The unread part of some bytes. Reading too many gives zeros, so one check at the end suffices. */
typedef struct {
    const uint8_t *at;
    size_t left;
    bool is_malformed;
} hierfl_reader;

/* A text that ends with 0, and is cut where its `size` bytes are full. */
typedef struct {
    char *data;
    size_t size;
    size_t length;
    bool is_cut;
} hierfl_text;

/* One of the pieces of memory of which a file consists. */
typedef struct {
    void *data;
    size_t size;
} hierfl_part;

/* Linear layers with ReLU between them. */
typedef struct {
    hierfl_task task;
    size_t layer_count;
    int16_t *sizes; /* of the inputs, and of each layer's outputs */
    size_t input_count;
    size_t output_count;
    size_t unit_count; /* the sum of `sizes` */
    size_t weight_count;
    int16_t *positions;   /* of each input among the values; -1 - p asks whether p is missing */
    float *means;         /* of the inputs, and then of real targets */
    float *deviations;    /* likewise */
    float *class_weights; /* NULL unless the loss is balanced */
    size_t scaling_count; /* the values of these three, which follow each other */
    float *weights;       /* for each layer its matrix, row by row, and then its biases */
    float *activations;   /* the inputs, and each layer's outputs */
    float *outputs;       /* the end of `activations` */
} hierfl_model;

/* The model of the last run, and what is needed to predict with it. */
typedef struct {
    hierfl_model model;
    uint32_t checksum; /* of the weights */
    hierfl_file file;
    size_t feature_count;
    uint16_t *columns; /* the position of each feature among the owner's columns */
    char *labels;      /* the classes, each ended by 0 */
    size_t window;
    uint8_t missing;
    float *last_values; /* of each feature */
    float *series;      /* one feature's values in a window */
    float *values;      /* the features, or their statistics */
    float *alarm;
    size_t alarm_count;
} hierfl_predictor;

/* Consecutive samples on one side of the split. */
typedef struct {
    uint32_t first;
    uint32_t count;
} hierfl_span;

/* The samples of a run, which are in the file HIERFL_FILE_SAMPLES. */
typedef struct {
    uint32_t count;
    size_t value_count;
    size_t class_count; /* 0 unless the last value is a class */
    float *values;      /* of the sample that was read last */
    hierfl_span *spans;
    uint8_t *sides; /* of each span; within it, padding would take three more bytes */
    size_t span_count;
    uint32_t side_counts[2];
} hierfl_samples;

/* The model of a SETUP, and the algorithm's state. */
typedef struct {
    hierfl_model model;
    bool has_samples; /* false if the board only receives a trained model */
    int16_t *classes; /* the output of each class in the board's list */
    uint8_t *json; /* the SETUP's first line; the model has the numbers after it */
    size_t json_size;
    float *state; /* the momentum or residual */
    float *scales;
    size_t scale_count;
    uint8_t *signs;
    uint8_t *zero_signs;
    float *expected; /* the outputs that the present sample should give, unless it has a class */
    size_t expected_class;
    float *deltas; /* the loss's derivative by each of the model's activations */
    uint32_t round;
} hierfl_trainer;

/* The means of some values and their sums of squared deviations, by Welford's method. */
typedef struct {
    size_t width;
    uint32_t *counts; /* of the values that are not NaN */
    float *origins;   /* the first values; near 0, small changes of a mean are not rounded away */
    float *means;     /* relative to `origins`, until `hierfl_finish_moments` */
    float *squares;
} hierfl_moments;

typedef enum {
    HIERFL_LINE_START,
    HIERFL_LINE_AFTER_HASH,
    HIERFL_LINE_PART,
    HIERFL_LINE_LAST_PART,
    HIERFL_LINE_SKIPPED
} hierfl_line_state;

/* The frame that is arriving. */
typedef struct {
    uint8_t header[HIERFL_HEADER_BYTES];
    uint8_t *body; /* NULL if it does not fit into the buffer */
    uint32_t count;
    uint32_t crc;
    hierfl_line_state line;
    uint16_t bits; /* of Base64, which make no whole byte yet */
    uint8_t bit_count;
} hierfl_receiver;

/* The frame or line that is leaving. */
typedef struct {
    uint8_t header[HIERFL_HEADER_BYTES];
    const uint8_t *body;
    uint32_t crc;
    uint32_t size;     /* of the whole frame */
    uint32_t position; /* in the frame, of the first byte that has not been in `chunk` */
    uint8_t chunk[388]; /* each is a packet and a TLS record, so most ballots should fit into one */
    size_t chunk_size;
    size_t chunk_sent;
} hierfl_sender;

typedef enum {
    HIERFL_DISCONNECTED,
    HIERFL_CONNECTED, /* the handshake has taken an unknown time, so no silence is counted yet */
    HIERFL_RECEIVING,
    HIERFL_COMPUTING,
    HIERFL_REPLYING
} hierfl_phase;

/* A piece of the work on a request. It returns HIERFL_WORKING if another piece follows. */
typedef hierfl_status (*hierfl_work)(hierfl_board *board);

struct hierfl_board {
    hierfl_settings settings;
    hierfl_callbacks callbacks;
    uint32_t table_rows; /* the rows before the log's rows */

    /* The buffer holds two stacks. From its start grow the predictor, the samples and the trainer,
     * each of which outlives the next. From its end grows what one request needs. */
    uint8_t *memory_start;
    uint8_t *free_start;
    uint8_t *free_end;
    uint8_t *memory_end;
    uint32_t lacking_bytes; /* the sum of the allocations that have failed for this request */
    hierfl_predictor *predictor;
    hierfl_samples *samples;
    hierfl_trainer *trainer;

    hierfl_receiver receiver;
    hierfl_sender sender;
    uint8_t kind; /* of the request, and then of its reply */
    hierfl_reader request;
    uint8_t *reply;
    size_t reply_size;
    hierfl_work work;
    void *job; /* what `work` keeps between its calls */

    hierfl_phase phase;
    bool has_just_failed; /* to connect; only the next poll tells how long that took */
    uint8_t failed_attempts;
    bool has_finished;  /* a run has ended, and the owner has not been told yet */
    uint32_t active_at; /* the time of the last frame or part of one, or of disconnecting */
    uint32_t delay_ms;  /* from disconnecting to the next attempt */
    uint32_t paused_at;
    uint32_t pause_ms;
    uint32_t refusal_ms; /* the delay after the next refusal */

    char message[HIERFL_MESSAGE_BYTES]; /* last, since small offsets make shorter code on Arm */
};

static inline uint32_t hierfl_get_bits(float value) {
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

/* Without a floating-point unit, testing the bits is many times as fast as `isfinite`. */
static inline bool hierfl_is_finite(float value) {
    return (hierfl_get_bits(value) & 0x7F800000ul) != 0x7F800000ul;
}

/* Counts are below 2^31. Converting them as signed shares a routine with `expf` and `logf`. */
static inline float hierfl_to_float(uint32_t count) {
    return (float)(int32_t)count;
}

static inline bool hierfl_get_bit(const uint8_t *bits, size_t position) {
    return (bits[position / 8] >> (position % 8) & 1) != 0;
}

/* hierfl_memory.c. Allocations are filled with zeros. One that fails returns NULL and adds to
 * `lacking_bytes`, so one check suffices after several. */
void *hierfl_allocate(hierfl_board *board, uint32_t count, size_t size);
void *hierfl_allocate_for_request(hierfl_board *board, uint32_t count, size_t size);
float *hierfl_allocate_floats(hierfl_board *board, uint32_t count);
float *hierfl_allocate_request_floats(hierfl_board *board, uint32_t count);
uint8_t *hierfl_allocate_reply(hierfl_board *board, uint32_t size);
hierfl_text hierfl_allocate_text_reply(hierfl_board *board, uint32_t start);
hierfl_board *hierfl_place_board(void *buffer, size_t size);
void hierfl_free_from(hierfl_board *board, void *first);
void hierfl_free_request(hierfl_board *board);
void hierfl_drop_trainer(hierfl_board *board);
void hierfl_drop_samples(hierfl_board *board);

/* hierfl_bytes.c */
uint32_t hierfl_update_crc(uint32_t crc, const void *data, size_t size);
const uint8_t *hierfl_read_bytes(hierfl_reader *reader, size_t size);
uint32_t hierfl_read_integer(hierfl_reader *reader, size_t size);
void hierfl_read_floats(hierfl_reader *reader, float *values, size_t count);
float hierfl_read_float(hierfl_reader *reader);
bool hierfl_is_read_whole(const hierfl_reader *reader);
void hierfl_append_bytes(hierfl_text *text, const void *data, size_t size);
void hierfl_append(hierfl_text *text, const char *part);
void hierfl_append_number(hierfl_text *text, uint32_t number);
hierfl_text hierfl_begin_message(hierfl_board *board, const char *start);
hierfl_status hierfl_fail_with(hierfl_board *board, hierfl_status error, const char *message);
hierfl_status hierfl_fail(hierfl_board *board, hierfl_status error);
bool hierfl_read_file(hierfl_board *board, hierfl_file file, uint32_t offset, void *data,
                      size_t size);
bool hierfl_write_file(hierfl_board *board, hierfl_file file, uint32_t offset, const void *data,
                       size_t size);
bool hierfl_write_parts(hierfl_board *board, hierfl_file file, const hierfl_part *parts,
                        size_t count);
bool hierfl_read_parts(hierfl_board *board, hierfl_file file, const hierfl_part *parts,
                       size_t count);

/* hierfl_frames.c */
hierfl_status hierfl_receive_frame(hierfl_board *board, bool *is_whole);
void hierfl_queue_frame(hierfl_board *board, uint8_t kind, const uint8_t *body, size_t size);
void hierfl_queue_line(hierfl_board *board, const char *line);
hierfl_status hierfl_send_queued(hierfl_board *board, bool *is_sent);

/* hierfl_requests.c */
hierfl_status hierfl_begin_request(hierfl_board *board);
hierfl_status hierfl_reply_checksum(hierfl_board *board, uint32_t checksum);

/* hierfl_samples.c */
hierfl_status hierfl_summarize(hierfl_board *board);
hierfl_status hierfl_split(hierfl_board *board);
void hierfl_forget_summary(hierfl_board *board);
bool hierfl_read_sample(hierfl_board *board, int side, uint32_t position);

/* hierfl_statistics.c */
void hierfl_compute_statistics(const float *series, size_t count, float *statistics);
void hierfl_add_to_moments(hierfl_moments *moments, const float *values);
void hierfl_finish_moments(hierfl_moments *moments);

/* hierfl_setup.c */
hierfl_status hierfl_make_trainer(hierfl_board *board, hierfl_reader setup);
hierfl_status hierfl_make_predictor(hierfl_board *board, hierfl_reader setup,
                                    hierfl_predictor *predictor);

/* hierfl_model.c */
void hierfl_set_inputs(hierfl_model *model, const float *values);
void hierfl_compute_outputs(hierfl_model *model);
size_t hierfl_find_largest_output(const hierfl_model *model);
float hierfl_compute_loss(hierfl_trainer *trainer);
void hierfl_add_gradient(hierfl_trainer *trainer, float factor);
bool hierfl_is_alarm_size(const hierfl_model *model, uint32_t size);
float hierfl_compute_score(hierfl_model *model, const float *alarm, size_t alarm_count);

/* hierfl_trainer.c */
bool hierfl_load_sample(hierfl_board *board, int side, uint32_t position);
uint32_t hierfl_compute_checksum(const hierfl_model *model);
hierfl_status hierfl_set_weights(hierfl_board *board);
hierfl_status hierfl_begin_round(hierfl_board *board);
hierfl_status hierfl_take_step(hierfl_board *board);
hierfl_status hierfl_set_scales(hierfl_board *board);

/* hierfl_metrics.c */
hierfl_status hierfl_evaluate(hierfl_board *board);
hierfl_status hierfl_measure_inputs(hierfl_board *board);
hierfl_status hierfl_find_highest_scores(hierfl_board *board);

/* hierfl_predictor.c */
void hierfl_load_model(hierfl_board *board);
hierfl_status hierfl_store_model(hierfl_board *board, hierfl_reader alarm);

#endif
