/* Divides the owner's buffer; `struct hierfl_board` describes its two stacks. */
#include "hierfl_internal.h"

#define ALIGNMENT 8

/* The address sanitizer sees one buffer. With this, it also sees what is allocated within. */
#ifdef HIERFL_POISON_BUFFER
#include <sanitizer/asan_interface.h>
#define GAP_BYTES ALIGNMENT
#define MARK_FREE(start, size) ASAN_POISON_MEMORY_REGION(start, size)
#define MARK_USED(start, size) ASAN_UNPOISON_MEMORY_REGION(start, size)
#else
#define GAP_BYTES 0
#define MARK_FREE(start, size) ((void)0)
#define MARK_USED(start, size) ((void)0)
#endif

/* More than this fits into no frame and no model; it keeps sums of sizes from overflowing. */
#define MAX_ALLOCATION_BYTES 0x4000000ul

/* A request's job has at most 36 words, and padding and the smallest arrays take 400 bytes. An
 * array of negative size stops the compiler if the header's constant does not cover all that. */
#define LASTING_BYTES                                                            \
    (sizeof(hierfl_board) + sizeof(hierfl_predictor) + sizeof(hierfl_samples) + \
     sizeof(hierfl_trainer))
typedef char structures_fit[LASTING_BYTES + 36 * sizeof(void *) + 400 <= HIERFL_STRUCTURE_BYTES
                                ? 1
                                : -1];

static size_t count_free_bytes(const hierfl_board *board) {
    return (size_t)(board->free_end - board->free_start);
}

static void *allocate(hierfl_board *board, uint32_t count, size_t size, bool is_for_request) {
    bool is_huge = count > MAX_ALLOCATION_BYTES / size;
    uint32_t bytes = is_huge ? MAX_ALLOCATION_BYTES : count * (uint32_t)size;
    uint32_t padded = (bytes + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT + GAP_BYTES;
    if (is_huge || padded > count_free_bytes(board)) {
        board->lacking_bytes += padded;
        return NULL;
    }
    uint8_t *start = board->free_start;
    if (is_for_request) {
        board->free_end -= padded;
        start = board->free_end;
    } else {
        board->free_start += padded;
    }
    MARK_USED(start, bytes);
    return memset(start, 0, bytes);
}

void *hierfl_allocate(hierfl_board *board, uint32_t count, size_t size) {
    return allocate(board, count, size, false);
}

void *hierfl_allocate_for_request(hierfl_board *board, uint32_t count, size_t size) {
    return allocate(board, count, size, true);
}

float *hierfl_allocate_floats(hierfl_board *board, uint32_t count) {
    return (float *)allocate(board, count, sizeof(float), false);
}

float *hierfl_allocate_request_floats(hierfl_board *board, uint32_t count) {
    return (float *)allocate(board, count, sizeof(float), true);
}

uint8_t *hierfl_allocate_reply(hierfl_board *board, uint32_t size) {
    if (size > HIERFL_MAX_BODY_BYTES) {
        size = MAX_ALLOCATION_BYTES + 1; /* no frame can hold it */
    }
    board->reply = (uint8_t *)allocate(board, size, 1, true);
    board->reply_size = board->reply ? (size_t)size : 0;
    return board->reply;
}

/* Give all free memory to a reply that has `start` bytes, and then a text of unknown length. */
hierfl_text hierfl_allocate_text_reply(hierfl_board *board, uint32_t start) {
    hierfl_text text = {NULL, 0, 0, true};
    uint32_t size = count_free_bytes(board) > ALIGNMENT ? count_free_bytes(board) - ALIGNMENT : 0;
    if (size > HIERFL_MAX_BODY_BYTES) {
        size = HIERFL_MAX_BODY_BYTES;
    }
    if (hierfl_allocate_reply(board, size > start ? size : start + 1)) {
        text.data = (char *)board->reply + start;
        text.size = board->reply_size - (size_t)start;
        text.is_cut = false;
        board->reply_size = (size_t)start;
    }
    return text;
}

/* Return a board of zeros at the buffer's start, which owns the rest; NULL if it does not fit. */
hierfl_board *hierfl_place_board(void *buffer, size_t size) {
    size_t skipped = (ALIGNMENT - (uintptr_t)buffer % ALIGNMENT) % ALIGNMENT;
    size_t own = (sizeof(hierfl_board) + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT;
    if (!buffer || size < skipped + own) {
        return NULL;
    }
    uint8_t *start = (uint8_t *)buffer + skipped;
    hierfl_board *board = (hierfl_board *)memset(start, 0, own);
    board->memory_start = start + own;
    board->memory_end = start + (size - skipped) / ALIGNMENT * ALIGNMENT;
    board->free_start = board->memory_start;
    hierfl_free_request(board);
    return board;
}

/* Free a result of `hierfl_allocate`, and all later ones. */
void hierfl_free_from(hierfl_board *board, void *first) {
    if (first) {
        board->free_start = (uint8_t *)first;
        MARK_FREE(board->free_start, count_free_bytes(board));
    }
}

void hierfl_free_request(hierfl_board *board) {
    board->free_end = board->memory_end;
    MARK_FREE(board->free_start, count_free_bytes(board));
    board->lacking_bytes = 0;
    board->reply = NULL;
    board->reply_size = 0;
}

void hierfl_drop_trainer(hierfl_board *board) {
    hierfl_free_from(board, board->trainer);
    board->trainer = NULL;
}

void hierfl_drop_samples(hierfl_board *board) {
    hierfl_drop_trainer(board);
    hierfl_free_from(board, board->samples);
    board->samples = NULL;
}
