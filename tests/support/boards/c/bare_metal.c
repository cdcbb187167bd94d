/* A whole firmware for QEMU's mps2-an385, without an operating system or a heap.
 *
 * The gateway is at the first UART. After a run, the second gets a line with the stack's depth, a
 * line with the prediction for each row, and the model's file. rows.h has the table ROWS.
 */
#include <string.h>

#include "hierfl.h"
#include "hierfl_settings.h"
#include "rows.h"

#define ROW_COUNT (sizeof ROWS / sizeof *ROWS)
#define COLUMN_COUNT (sizeof COLUMNS / sizeof *COLUMNS)
#define FILE_BYTES 0x40000
#define STACK_BYTES 0x2000 /* as in bare_metal.ld */
#define UNUSED_STACK 0xA5
#define TICK_MS 10

#define REGISTER(address) (*(volatile uint32_t *)(address))
#define SYSTICK_CONTROL REGISTER(0xE000E010)
#define SYSTICK_RELOAD REGISTER(0xE000E014)
#define ENABLED_INTERRUPTS REGISTER(0xE000E100)
#define RESET_CONTROL REGISTER(0xE000ED0C)
#define CONFIGURATION REGISTER(0xE000ED14)

typedef struct {
    volatile uint32_t data, state, control, interrupts, divider;
} uart;

#define GATEWAY ((uart *)0x40004000)
#define REPORT ((uart *)0x40005000)
#define UART_IS_FULL 1
#define UART_HAS_BYTE 2

/* The emulated RAM that the linker does not know stands for the flash. */
#define FILES ((uint8_t(*)[FILE_BYTES])0x20100000)

extern uint8_t data_source[], data_start[], data_end[], bss_end[], stack_start[];

static const char *const COLUMNS[] = {HIERFL_COLUMNS};
static uint8_t buffer[HIERFL_BUFFER_BYTES];
static volatile uint32_t milliseconds;
static uint32_t model_size;

static void put_bytes(uart *port, const void *data, size_t size) {
    for (size_t i = 0; i < size; i++) {
        while (port->state & UART_IS_FULL) {
        }
        port->data = ((const uint8_t *)data)[i];
    }
}

static void put_line(const char *text) {
    put_bytes(REPORT, text, strlen(text));
    put_bytes(REPORT, "\n", 1);
}

static int receive_bytes(void *context, uint8_t *data, size_t size) {
    (void)context;
    (void)size;
    if (!(GATEWAY->state & UART_HAS_BYTE)) {
        return 0;
    }
    *data = (uint8_t)GATEWAY->data;
    return 1;
}

static int send_bytes(void *context, const uint8_t *data, size_t size) {
    (void)context;
    put_bytes(GATEWAY, data, size);
    return (int)size;
}

static int read_row(void *context, hierfl_row *row) {
    (void)context;
    for (size_t i = 0; i < COLUMN_COUNT && row->number < ROW_COUNT; i++) {
        row->values[i] = ROWS[row->number][i];
    }
    return row->number < ROW_COUNT;
}

static bool read_file(void *context, hierfl_file file, uint32_t offset, void *data, size_t size) {
    (void)context;
    return memcpy(data, FILES[file] + offset, size);
}

static bool write_file(void *context, hierfl_file file, uint32_t offset, const void *data,
                       size_t size) {
    (void)context;
    if (file == HIERFL_FILE_MODEL_0) {
        model_size = offset + size;
    }
    return memcpy(FILES[file] + offset, data, size);
}

static bool finish_file(void *context, hierfl_file file) {
    (void)context;
    (void)file;
    return true;
}

static void report_run(hierfl_board *board) {
    uint8_t *deepest = stack_start;
    while (*deepest == UNUSED_STACK) {
        deepest++;
    }
    char digits[] = "0000";
    for (unsigned depth = STACK_BYTES - (unsigned)(deepest - stack_start), i = 4; i; depth /= 10) {
        digits[--i] = (char)('0' + depth % 10);
    }
    put_line(digits);
    float values[COLUMN_COUNT];
    hierfl_prediction prediction;
    for (hierfl_row row = {0, values, 0, NULL, false, false}; read_row(NULL, &row); row.number++) {
        put_line(hierfl_predict(board, values, 1, &prediction) ? "" : prediction.label);
    }
    put_bytes(REPORT, FILES[HIERFL_FILE_MODEL_0], model_size);
}

/* With -no-reboot, QEMU ends instead. */
static void reset(void) {
    RESET_CONTROL = 0x05FA0004;
    for (;;) {
    }
}

static void count_tick(void) {
    milliseconds += TICK_MS;
}

static void note_byte(void) {
    GATEWAY->interrupts = 2;
}

static void sleep_until_interrupt(void) {
    __asm__ volatile("cpsid i");
    if (!(GATEWAY->state & UART_HAS_BYTE)) {
        __asm__ volatile("wfi");
    }
    __asm__ volatile("cpsie i");
}

void start(void) {
    memcpy(data_start, data_source, (size_t)(data_end - data_start));
    memset(data_end, 0, (size_t)(bss_end - data_end));
    memset(stack_start, UNUSED_STACK, STACK_BYTES - 512);
    CONFIGURATION |= 8; /* the emulated Cortex-M3 then faults on unaligned access, as an M0+ does */
    GATEWAY->divider = 16;
    GATEWAY->control = 1 | 2 | 8; /* send, receive, and interrupt for each byte */
    REPORT->divider = 16;
    REPORT->control = 1;
    ENABLED_INTERRUPTS = 1;
    SYSTICK_RELOAD = 25000 * TICK_MS - 1;
    SYSTICK_CONTROL = 7;

    static const hierfl_settings settings = HIERFL_SETTINGS(COLUMNS, COLUMN_COUNT, 0);
    static const hierfl_callbacks callbacks = {
        NULL, NULL, NULL, receive_bytes, send_bytes, read_row, read_file, write_file, finish_file,
    };
    hierfl_board *board = hierfl_create(buffer, sizeof buffer, &settings, &callbacks);
    for (hierfl_status status; (status = hierfl_poll(board, milliseconds)) != HIERFL_FINISHED;) {
        if (status == HIERFL_OK) {
            sleep_until_interrupt();
        }
    }
    report_run(board);
    reset();
}

/* The vectors after the stack's, which bare_metal.ld writes. A fault ends without a report. */
__attribute__((section(".vectors"), used)) static void (*const VECTORS[])(void) = {
    start, reset, reset, [14] = count_tick, note_byte,
};
