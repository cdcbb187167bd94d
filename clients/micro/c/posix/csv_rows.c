/* Reads the CSV files in the folder `data` by the rules of docs/boards/micro.md. */
#include "board.h"

#include <ctype.h>
#include <glob.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define MAX_CELLS 4096
#define BYTE_ORDER_MARK "\xEF\xBB\xBF"

typedef struct {
    char *text;
    size_t capacity;
    char *cells[MAX_CELLS];
    size_t count; /* 0 if the line is not in UTF-8, or has too many cells */
} csv_line;

static glob_t paths;
static size_t next_path;
static FILE *file;
static csv_line columns; /* the names of the first file; others may have another order */
static csv_line names;   /* the open file's names */
static size_t sources[MAX_CELLS]; /* the position of each column among `names` */
static csv_line line;

static bool is_utf8(const char *text, size_t length) {
    const unsigned char *bytes = (const unsigned char *)text;
    for (size_t i = 0; i < length;) {
        unsigned char first = bytes[i++];
        if (!first || (first >= 0x80 && first < 0xC2) || first > 0xF4) {
            return false;
        }
        for (int more = (first >= 0xC2) + (first >= 0xE0) + (first >= 0xF0); more; more--) {
            if ((bytes[i++] & 0xC0) != 0x80) {
                return false;
            }
        }
    }
    return true;
}

static char *strip(char *text) {
    while (isspace((unsigned char)*text)) {
        text++;
    }
    for (char *end = text + strlen(text); end > text && isspace((unsigned char)end[-1]);) {
        *--end = 0;
    }
    return text;
}

/* Return the next cell of a text, and move past it. One in quotes can contain commas and "". */
static char *take_cell(char **rest) {
    char *cell = *rest + strspn(*rest, " \t");
    char *end = cell;
    for (bool is_open = false; *end && (*end != ',' || is_open); end++) {
        is_open = is_open != (*end == '"' && *cell == '"');
    }
    *rest = *end ? end + 1 : NULL;
    *end = 0;
    cell = strip(cell);
    size_t length = strlen(cell);
    if (length < 2 || cell[0] != '"' || cell[length - 1] != '"') {
        return cell;
    }
    char *written = cell;
    for (size_t i = 1; i + 1 < length; i++) {
        *written++ = cell[i];
        i += cell[i] == '"' && cell[i + 1] == '"';
    }
    *written = 0;
    return strip(cell);
}

/* Read the open file's next line that is not empty. A last line without an ending is left out,
 * since a power cut can have shortened its last cell. */
static bool read_line(csv_line *result) {
    ssize_t length;
    while ((length = getline(&result->text, &result->capacity, file)) > 0 &&
           result->text[length - 1] == '\n') {
        char *rest = result->text + (strncmp(result->text, BYTE_ORDER_MARK, 3) ? 0 : 3);
        bool is_text = is_utf8(result->text, (size_t)length);
        bool is_empty = is_text;
        for (result->count = 0; is_text && rest && result->count < MAX_CELLS; result->count++) {
            result->cells[result->count] = take_cell(&rest);
            is_empty = is_empty && !*result->cells[result->count];
        }
        if (rest) {
            result->count = 0;
        }
        if (!is_empty) {
            return true;
        }
    }
    return false;
}

static bool has_same_cells(const csv_line *first, const csv_line *second) {
    for (size_t i = 0; i < first->count && i < second->count; i++) {
        if (strcmp(first->cells[i], second->cells[i])) {
            return false;
        }
    }
    return first->count == second->count;
}

static void close_file(void) {
    if (file) {
        fclose(file);
        file = NULL;
    }
}

/* Go back before the first file. Memory cards often have names in capitals. */
static void list_files(void) {
    close_file();
    globfree(&paths);
    glob("data/*.[cC][sS][vV]", 0, NULL, &paths);
    next_path = 0;
}

/* Open the next file that has a line of names, and read that; return as `read_row` does. */
static int open_next_file(csv_line *header) {
    for (close_file(); next_path < paths.gl_pathc; close_file()) {
        const char *path = paths.gl_pathv[next_path++];
        file = fopen(path, "rb");
        if (!file) {
            perror(path);
            return -1;
        }
        if (read_line(header)) {
            if (!header->count) {
                fprintf(stderr, "%s: the names are not in UTF-8, or too many\n", path);
            }
            return header->count ? 1 : -1;
        }
    }
    return 0;
}

static void match_names(void) {
    bool is_same = has_same_cells(&columns, &names);
    for (size_t i = 0; i < columns.count; i++) {
        sources[i] = is_same ? i : 0;
        while (sources[i] < names.count && strcmp(names.cells[sources[i]], columns.cells[i])) {
            sources[i]++;
        }
    }
}

/* Return the decimal number in a cell; NaN if it has none, or anything besides. */
static float parse_number(const char *cell) {
    char *end;
    double number = strtod(cell, &end);
    bool is_decimal = end != cell && !*end && !cell[strspn(cell, "0123456789+-.eE")];
    return is_decimal && fabs(number) < 3.4028235e38 ? (float)number : NAN;
}

size_t find_columns(const char *const **result) {
    list_files();
    *result = (const char *const *)columns.cells;
    return open_next_file(&columns) > 0 ? columns.count : 0;
}

int read_row(void *context, hierfl_row *row) {
    (void)context;
    if (!row->number) {
        list_files();
    }
    for (;;) {
        if (!file || !read_line(&line)) {
            int found = file && ferror(file) ? -1 : open_next_file(&names);
            if (found <= 0) {
                return found;
            }
            match_names();
        } else if (!has_same_cells(&line, &names)) { /* a logger may repeat them when it starts */
            break;
        }
        row->begins_series = true;
    }
    row->is_damaged = line.count != names.count;
    for (size_t i = 0; i < columns.count && !row->is_damaged; i++) {
        const char *cell = sources[i] < names.count ? line.cells[sources[i]] : "";
        row->values[i] = parse_number(cell);
        if (i == row->label_column) {
            row->label = cell;
        }
    }
    return 1;
}
