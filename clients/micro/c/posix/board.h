/* The callbacks of the program `board`. It is one board, so they keep their state in statics. */
#ifndef BOARD_H
#define BOARD_H

#define _POSIX_C_SOURCE 200809L
#define _DARWIN_C_SOURCE

#include "hierfl.h"
#include "hierfl_settings.h"

/* connection.c: TCP, or standard input and output for a board at a serial port. */
bool connect_gateway(void *context);
void disconnect_gateway(void *context);
int receive_bytes(void *context, uint8_t *data, size_t size);
int send_bytes(void *context, const uint8_t *data, size_t size);
void wait_for_bytes(int milliseconds);
const char *get_connection_problem(void);

/* tls.c: mutual TLS on a connected socket. `begin_tls` returns NULL, or why it has failed. */
const char *begin_tls(int descriptor);
void end_tls(void);
int receive_tls(uint8_t *data, size_t size);
int send_tls(const uint8_t *data, size_t size);

/* csv_rows.c: the CSV files in the folder `data`. `find_columns` returns 0 if there are none. */
size_t find_columns(const char *const **names);
int read_row(void *context, hierfl_row *row);

/* files.c: the library's files, in the folder `flash`. */
bool read_file(void *context, hierfl_file file, uint32_t offset, void *data, size_t size);
bool write_file(void *context, hierfl_file file, uint32_t offset, const void *data, size_t size);
bool finish_file(void *context, hierfl_file file);

#endif
