/* Feeds the library damaged copies of recorded runs; the sanitizers are the judges.
 *
 *     fuzz FIRST_SEED COUNT RUN...
 *
 * A RUN is a file with the frames of a gateway. Most damage comes before the CRC is computed, since
 * it would otherwise never reach a handler. The program prints how often each status occurred.
 */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "hierfl.h"

#define MAX_RUN_BYTES 60000
#define MAX_FILE_BYTES 40000
#define MAX_POLLS 100000
#define ROW_COUNT 200

uint32_t hierfl_update_crc(uint32_t crc, const void *data, size_t size);

static const char *const COLUMNS[] = {"light", "state", "air", "pressure", "fixed", "growth"};
#define COLUMN_COUNT (sizeof COLUMNS / sizeof *COLUMNS)

static uint64_t random_state;
static uint8_t input[8 * MAX_RUN_BYTES];
static size_t input_size;
static size_t input_at;
static uint8_t files[HIERFL_FILE_COUNT][MAX_FILE_BYTES];
static size_t file_sizes[HIERFL_FILE_COUNT];
static uint32_t fault_period; /* one in so many callbacks misbehaves */
static uint32_t sent_crc;     /* makes the sanitizer look at all that is sent */

/* Knuth's linear congruential generator of MMIX. */
static uint32_t draw(uint32_t end) {
    random_state = random_state * 6364136223846793005u + 1442695040888963407u;
    return (uint32_t)(random_state >> 33) % end;
}

static int receive_bytes(void *context, uint8_t *data, size_t size) {
    (void)context;
    size = 1 + draw((uint32_t)size);
    size = size < input_size - input_at ? size : input_size - input_at;
    memcpy(data, input + input_at, size);
    input_at += size;
    return (int)size;
}

static int send_bytes(void *context, const uint8_t *data, size_t size) {
    (void)context;
    sent_crc = hierfl_update_crc(sent_crc, data, size);
    return draw(fault_period) ? (int)(1 + draw((uint32_t)size)) : (int)draw(2) - 1;
}

static int read_row(void *context, hierfl_row *row) {
    static const char *const labels[] = {"dry", "fine", "wet"};
    static const float odd_values[] = {NAN, INFINITY, 3e38f, -1e-40f, -7, 0.5f};
    (void)context;
    for (size_t i = 0; i < COLUMN_COUNT; i++) {
        row->values[i] = draw(fault_period) ? (float)draw(1000) / 100 : odd_values[draw(6)];
    }
    row->label = draw(fault_period) ? labels[row->number / 37 % 3] : NULL;
    row->is_damaged = !draw(fault_period);
    row->number += draw(fault_period) ? 0 : draw(5) - 1;
    return draw(4 * fault_period) ? row->number < ROW_COUNT : -1;
}

static bool read_file(void *context, hierfl_file file, uint32_t offset, void *data, size_t size) {
    (void)context;
    if (offset + size > file_sizes[file]) {
        return false;
    }
    memcpy(data, files[file] + offset, size);
    if (size && !draw(fault_period)) {
        ((uint8_t *)data)[size - 1 - draw((uint32_t)size)] = (uint8_t)draw(256);
    }
    return true;
}

static bool write_file(void *context, hierfl_file file, uint32_t offset, const void *data,
                       size_t size) {
    (void)context;
    if (offset && offset != file_sizes[file]) {
        abort(); /* hierfl.h promises that files are written in order */
    }
    if (offset + size > MAX_FILE_BYTES || !draw(4 * fault_period)) {
        return false;
    }
    memcpy(files[file] + offset, data, size);
    file_sizes[file] = offset + size;
    return true;
}

static bool finish_file(void *context, hierfl_file file) {
    (void)context;
    (void)file;
    return draw(fault_period) != 0;
}

static void append_line(const uint8_t *data, size_t size, char mark) {
    static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    input_size += (size_t)sprintf((char *)input + input_size, "\n#%c", mark);
    for (size_t bit = 0; bit < 8 * size; bit += 6) {
        unsigned pair = (unsigned)data[bit / 8] << 8 | (bit / 8 + 1 < size ? data[bit / 8 + 1] : 0);
        input[input_size++] = (uint8_t)digits[pair >> (10 - bit % 8) & 63];
    }
    input[input_size++] = '\n';
}

static void append_frame(uint8_t *frame, size_t body_size, bool is_serial) {
    frame[4] = (uint8_t)body_size;
    frame[5] = (uint8_t)(body_size >> 8);
    uint32_t crc = hierfl_update_crc(0, frame, 6 + body_size);
    memcpy(frame + 6 + body_size, &crc, 4);
    size_t size = 10 + body_size;
    if (!is_serial) {
        memcpy(input + input_size, frame, size);
        input_size += size;
        return;
    }
    for (; size > 144; size -= 144, frame += 144) {
        append_line(frame, 144, '+');
    }
    append_line(frame, size, '>');
}

/* Change a frame's kind or body, and return the body's new size. */
static size_t damage_frame(uint8_t *frame, size_t size) {
    static const char odd_bytes[] = "\0\1\2\x7F\x80\xFF\n\"\\[]{},:-0123456789";
    uint8_t *body = frame + 6;
    size_t at = draw((uint32_t)(draw(2) && size > 24 ? 24 : size + 1)); /* headers matter most */
    uint8_t byte = draw(3) ? (uint8_t)odd_bytes[draw(sizeof odd_bytes - 1)] : (uint8_t)draw(256);
    switch (draw(8)) {
    case 0:
        frame[1] = (uint8_t)draw(18);
        return size;
    case 1:
        return at;
    case 2:
        at = draw(draw(8) ? 16 : 5000);
        memset(body + size, byte, at);
        return size + at;
    case 3:
        memmove(body + at + 1, body + at, size - at);
        body[at] = byte;
        return size + 1;
    case 4:
        memmove(body + at, body + at + 1, size - at);
        return size - (at < size);
    default:
        body[at] = byte;
        return size;
    }
}

static void make_input(const char *path, bool is_serial) {
    static uint8_t run[MAX_RUN_BYTES];
    static uint8_t frame[MAX_RUN_BYTES];
    FILE *file = fopen(path, "rb");
    size_t run_size = fread(run, 1, sizeof run, file);
    fclose(file);
    input_size = 0;
    input_at = 0;
    uint32_t damaged_kind = draw(16); /* the others stay whole, so that the run gets that far */
    for (size_t at = 0; at < run_size && input_size < sizeof input - MAX_RUN_BYTES;) {
        size_t size = run[at + 4] | (size_t)run[at + 5] << 8;
        memcpy(frame, run + at, 6 + size);
        at += draw(100) ? 10 + size : 0; /* or the frame comes twice */
        for (uint32_t count = frame[1] == damaged_kind ? draw(4) : !draw(100); count; count--) {
            size = damage_frame(frame, size);
        }
        if (draw(100)) {
            append_frame(frame, size, is_serial);
        }
    }
    for (uint32_t count = draw(4) ? 0 : 1 + draw(8); count; count--) {
        input[draw((uint32_t)input_size)] = (uint8_t)draw(256);
    }
}

static void try_prediction(hierfl_board *board) {
    size_t count = hierfl_count_input_rows(board);
    float *rows = (float *)calloc(count + 1, COLUMN_COUNT * sizeof(float));
    hierfl_prediction prediction;
    rows[0] = draw(2) ? NAN : 1e38f;
    if (hierfl_predict(board, rows, count, &prediction) == HIERFL_OK) {
        const char *label = prediction.label ? prediction.label : "";
        sent_crc = hierfl_update_crc(sent_crc, label, strlen(label));
        sent_crc = hierfl_update_crc(sent_crc, prediction.values, 4 * prediction.value_count);
    }
    free(rows);
}

static void try_seed(uint32_t seed, char **paths, uint32_t path_count, long *status_counts) {
    static const hierfl_callbacks callbacks = {
        NULL, NULL, NULL, receive_bytes, send_bytes, read_row, read_file, write_file, finish_file,
    };
    random_state = seed * 0x9E3779B97F4A7C15u;
    fault_period = draw(4) ? 100000000 : 20 + draw(2000);
    hierfl_settings settings = {"b-1", "demo", "", 30, !draw(3), COLUMNS, COLUMN_COUNT, draw(2)};
    memset(file_sizes, 0, sizeof file_sizes);
    for (int boot = 0; boot < 2; boot++) { /* the second finds the files of the first */
        make_input(paths[draw(path_count)], settings.is_serial);
        size_t size = draw(4) ? 40000 : 500 + draw(12000);
        uint8_t *buffer = (uint8_t *)malloc(size);
        size_t skipped = draw(8);
        hierfl_board *board =
            hierfl_create(buffer + skipped, size - skipped, &settings, &callbacks);
        uint32_t now = 0u - draw(100000);
        for (int polls = 0; board; polls++) {
            hierfl_status status = hierfl_poll(board, now += 20);
            status_counts[status - HIERFL_ERROR_INPUT]++;
            if (status == HIERFL_FINISHED || !draw(500)) {
                try_prediction(board);
            }
            if (status == HIERFL_OK && input_at == input_size) {
                break;
            }
            /* A damaged PAUSE can last for days, through which an owner sleeps. */
            now += status == HIERFL_OK ? 10000 + 1000 * hierfl_get_pause_s(board, now) : 0;
            if (polls == MAX_POLLS) {
                fprintf(stderr, "the library makes no progress\n");
                abort();
            }
        }
        free(buffer);
    }
}

int main(int argc, char **argv) {
    long status_counts[HIERFL_FINISHED - HIERFL_ERROR_INPUT + 1] = {0};
    uint32_t first = (uint32_t)atol(argv[1]);
    for (uint32_t seed = first; seed < first + (uint32_t)atol(argv[2]); seed++) {
        fprintf(stderr, "seed %lu\n", (unsigned long)seed);
        try_seed(seed, argv + 3, (uint32_t)argc - 3, status_counts);
    }
    for (int status = HIERFL_ERROR_INPUT; status <= HIERFL_FINISHED; status++) {
        printf("%d %ld\n", status, status_counts[status - HIERFL_ERROR_INPUT]);
    }
    return 0;
}
