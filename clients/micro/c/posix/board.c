/* A board on a POSIX machine, whose rows are the CSV files in the current folder's `data`.
 *
 *     board            takes part in a run, or with `repeat` in all; its files are in `flash`
 *     board predict    prints the stored model's answer for each row
 */
#include "board.h"

#include <math.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define OTHER_RUN_MS 30000 /* without `repeat`, a board with a model looks so long for a gateway */

static uint8_t buffer[HIERFL_BUFFER_BYTES];

static uint32_t read_milliseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint32_t)now.tv_sec * 1000 + (uint32_t)(now.tv_nsec / 1000000);
}

/* Print a problem unless it is the last one again. Standard output may be the serial port. */
static void report(const hierfl_board *board, hierfl_status error) {
    static char last[512];
    char line[sizeof last];
    const char *detail = error == HIERFL_ERROR_LINK ? get_connection_problem() : "";
    snprintf(line, sizeof line, "%s%s%s", hierfl_get_message(board), *detail ? ": " : "", detail);
    if (strcmp(line, last)) {
        fprintf(stderr, "%s: %s\n", HIERFL_NAME, strcpy(last, line));
    }
}

static int take_part(hierfl_board *board) {
    uint32_t connected_at = read_milliseconds();
    bool gives_up = !HIERFL_REPEATS && hierfl_count_input_rows(board);
    for (;;) {
        uint32_t now = read_milliseconds();
        hierfl_status status = hierfl_poll(board, now);
        if (status == HIERFL_OK) {
            wait_for_bytes(100);
        } else if (status < 0) {
            report(board, status);
        } else if (!HIERFL_IS_SERIAL) {
            connected_at = now;
        }
        if (status == HIERFL_ERROR_REFUSED && !HIERFL_REPEATS) {
            return EXIT_FAILURE;
        }
        bool has_waited = status == HIERFL_ERROR_LINK && now - connected_at >= OTHER_RUN_MS;
        if (status == HIERFL_FINISHED || (gives_up && has_waited && !HIERFL_IS_SERIAL)) {
            bool has_model = hierfl_count_input_rows(board) != 0;
            fprintf(stderr, "%s: %s\n", HIERFL_NAME,
                    has_model ? "the model is ready" : "the run has ended without a model");
            if (!HIERFL_REPEATS) {
                return has_model ? EXIT_SUCCESS : EXIT_FAILURE;
            }
        }
    }
}

static void print_prediction(const hierfl_prediction *prediction) {
    if (prediction->label) {
        printf("%s", prediction->label);
    } else if (!prediction->values) {
        printf("%.9g%s", prediction->score, prediction->is_alarm ? ",alarm" : "");
    }
    for (size_t i = 0; i < prediction->value_count; i++) {
        printf("%s%.9g", i ? "," : "", prediction->values[i]);
    }
}

/* Print a line for each row; it is empty if a feature is missing, or no window ends there. */
static int predict_rows(hierfl_board *board, size_t width) {
    size_t length = hierfl_count_input_rows(board);
    float *rows = (float *)calloc(length, width * sizeof(float));
    if (!length || !rows) {
        fprintf(stderr, "%s: there is no model yet: run `board` first\n", HIERFL_NAME);
        free(rows);
        return EXIT_FAILURE;
    }
    size_t filled = 0;
    int found;
    for (uint32_t number = 0;; number++) {
        memmove(rows, rows + width, (length - 1) * width * sizeof(float));
        hierfl_row row = {number, rows + (length - 1) * width, width, NULL, false, false};
        for (size_t i = 0; i < width; i++) {
            row.values[i] = NAN;
        }
        if ((found = read_row(NULL, &row)) <= 0) {
            break;
        }
        filled = row.is_damaged ? 0 : row.begins_series ? 1 : filled + 1;
        hierfl_prediction prediction;
        if (filled >= length && hierfl_predict(board, rows, length, &prediction) == HIERFL_OK) {
            print_prediction(&prediction);
        }
        printf("\n");
    }
    free(rows);
    return found ? EXIT_FAILURE : EXIT_SUCCESS;
}

int main(int argc, char **argv) {
    bool predicts = argc == 2 && !strcmp(argv[1], "predict");
    if (argc > 1 && !predicts) {
        fprintf(stderr, "usage, in the board's folder: %s [predict]\n", argv[0]);
        return 2;
    }
    const char *const *columns;
    size_t column_count = find_columns(&columns);
    if (!column_count) {
        fprintf(stderr, "%s: this folder has no rows in data/*.csv\n", HIERFL_NAME);
        return 2;
    }
    signal(SIGPIPE, SIG_IGN);
    hierfl_settings settings = HIERFL_SETTINGS(columns, column_count, 0);
    hierfl_callbacks callbacks = {
        NULL,     connect_gateway, disconnect_gateway, receive_bytes, send_bytes,
        read_row, read_file,       write_file,         finish_file,
    };
    hierfl_board *board = hierfl_create(buffer, sizeof buffer, &settings, &callbacks);
    if (!board) {
        fprintf(stderr, "%s: HIERFL_BUFFER_BYTES is too small\n", HIERFL_NAME);
        return 2;
    }
    return predicts ? predict_rows(board, column_count) : take_part(board);
}
