/* Receives and sends frames: as they are on TCP, and as lines of Base64 on a serial port. */
#include "hierfl_internal.h"

#define WHOLE_FRAME_CRC 0x2144DF1Cul /* the CRC-32 of any bytes that are followed by their own */
#define MAX_BYTES_PER_POLL 2048      /* a port that never falls silent must not hold the owner */

static const char BASE64[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

static hierfl_status fail_for_damage(hierfl_board *board) {
    return hierfl_fail_with(board, HIERFL_ERROR_FRAME, "a damaged frame");
}

static hierfl_status fail_for_loss(hierfl_board *board) {
    return hierfl_fail_with(board, HIERFL_ERROR_LINK, "the gateway is gone");
}

static uint32_t get_body_size(const hierfl_receiver *receiver) {
    return receiver->header[4] | (uint32_t)receiver->header[5] << 8;
}

/* Return the number of bytes that the header lacks, or after it the frame. */
static uint32_t count_awaited_bytes(const hierfl_receiver *receiver) {
    if (receiver->count < HIERFL_HEADER_BYTES) {
        return HIERFL_HEADER_BYTES - receiver->count;
    }
    return HIERFL_HEADER_BYTES + get_body_size(receiver) + HIERFL_CRC_BYTES - receiver->count;
}

/* Add a byte to the frame; return false if the frame cannot have it. A body that does not fit is
 * only checked, so that the board can tell the gateway why it fails. */
static bool add_byte(hierfl_board *board, uint8_t byte) {
    hierfl_receiver *receiver = &board->receiver;
    if (!count_awaited_bytes(receiver) || (!receiver->count && byte != HIERFL_VERSION)) {
        return false;
    }
    if (receiver->count < HIERFL_HEADER_BYTES) {
        receiver->header[receiver->count] = byte;
    } else if (receiver->body && count_awaited_bytes(receiver) > HIERFL_CRC_BYTES) {
        receiver->body[receiver->count - HIERFL_HEADER_BYTES] = byte;
    }
    receiver->crc = hierfl_update_crc(receiver->crc, &byte, 1);
    if (++receiver->count == HIERFL_HEADER_BYTES) {
        receiver->body = (uint8_t *)hierfl_allocate_for_request(board, get_body_size(receiver), 1);
    }
    return true;
}

/* Add a character of a line, other than its end; return false if the frame cannot have it. */
static bool add_character(hierfl_board *board, uint8_t character) {
    hierfl_receiver *receiver = &board->receiver;
    if (receiver->line == HIERFL_LINE_START) {
        receiver->line = character == '#' ? HIERFL_LINE_AFTER_HASH : HIERFL_LINE_SKIPPED;
        return true;
    }
    if (receiver->line == HIERFL_LINE_AFTER_HASH) {
        receiver->line = character == '+'   ? HIERFL_LINE_PART
                         : character == '>' ? HIERFL_LINE_LAST_PART
                                            : HIERFL_LINE_SKIPPED;
        return true;
    }
    if (receiver->line == HIERFL_LINE_SKIPPED || character == '=' || character == '\r') {
        return true;
    }
    const char *digit = (const char *)memchr(BASE64, character, sizeof BASE64 - 1);
    if (!digit) {
        return false;
    }
    receiver->bits = (uint16_t)((unsigned)receiver->bits << 6 | (unsigned)(digit - BASE64));
    receiver->bit_count += 6;
    if (receiver->bit_count < 8) {
        return true;
    }
    receiver->bit_count -= 8;
    return add_byte(board, (uint8_t)(receiver->bits >> receiver->bit_count));
}

/* Make the frame that has ended the board's request, and expect the next one. */
static hierfl_status end_frame(hierfl_board *board, bool *is_whole) {
    hierfl_receiver *receiver = &board->receiver;
    if (count_awaited_bytes(receiver) || receiver->crc != WHOLE_FRAME_CRC) {
        return fail_for_damage(board);
    }
    board->kind = receiver->header[1];
    board->request.at = receiver->body;
    board->request.left = receiver->body ? (size_t)get_body_size(receiver) : 0;
    board->request.is_malformed = false;
    receiver->count = 0;
    receiver->crc = 0;
    *is_whole = true;
    return HIERFL_WORKING;
}

static hierfl_status end_line(hierfl_board *board, bool *is_whole) {
    hierfl_line_state line = board->receiver.line;
    board->receiver.line = HIERFL_LINE_START;
    board->receiver.bit_count = 0;
    if (line == HIERFL_LINE_PART) {
        hierfl_queue_line(board, "\n#.\n"); /* the gateway waits for it, so no UART overflows */
    }
    return line == HIERFL_LINE_LAST_PART ? end_frame(board, is_whole) : HIERFL_WORKING;
}

/* Take bytes that have arrived, but none of the next frame. Return HIERFL_OK if there are no more.
 * With `is_whole`, the board has a request; its body is NULL if the buffer is too small. */
hierfl_status hierfl_receive_frame(hierfl_board *board, bool *is_whole) {
    const hierfl_callbacks *owner = &board->callbacks;
    bool is_serial = board->settings.is_serial;
    *is_whole = false;
    for (int total = 0; total < MAX_BYTES_PER_POLL;) {
        uint8_t chunk[64];
        uint32_t awaited = is_serial ? 1 : count_awaited_bytes(&board->receiver);
        size_t size = awaited < sizeof chunk ? (size_t)awaited : sizeof chunk;
        int count = owner->receive(owner->context, chunk, size);
        if (count <= 0 || (size_t)count > size) {
            return count ? fail_for_loss(board) : HIERFL_OK;
        }
        if (is_serial && chunk[0] == '\n') {
            return end_line(board, is_whole);
        }
        for (int i = 0; i < count; i++) {
            if (!(is_serial ? add_character(board, chunk[i]) : add_byte(board, chunk[i]))) {
                return fail_for_damage(board);
            }
        }
        if (!is_serial && !count_awaited_bytes(&board->receiver)) {
            return end_frame(board, is_whole);
        }
        total += count;
    }
    return HIERFL_WORKING;
}

/* Queue a short line for a serial port. Nothing else may be queued. */
void hierfl_queue_line(hierfl_board *board, const char *line) {
    hierfl_sender *sender = &board->sender;
    sender->chunk_size = strlen(line);
    sender->chunk_sent = 0;
    memcpy(sender->chunk, line, sender->chunk_size);
}

/* Queue an answer to the last request. The body must stay until it is sent. */
void hierfl_queue_frame(hierfl_board *board, uint8_t kind, const uint8_t *body, size_t size) {
    hierfl_sender *sender = &board->sender;
    memcpy(sender->header, board->receiver.header, HIERFL_HEADER_BYTES);
    sender->header[1] = kind;
    sender->header[4] = (uint8_t)size;
    sender->header[5] = (uint8_t)(size >> 8);
    sender->body = body;
    sender->crc = hierfl_update_crc(0, sender->header, HIERFL_HEADER_BYTES);
    sender->crc = hierfl_update_crc(sender->crc, body, size);
    sender->size = HIERFL_HEADER_BYTES + (uint32_t)size + HIERFL_CRC_BYTES;
    sender->position = 0;
    if (board->settings.is_serial) {
        hierfl_queue_line(board, "\n#<"); /* the break ends what the owner may have printed */
    }
}

static uint8_t take_frame_byte(hierfl_sender *sender) {
    uint32_t position = sender->position++;
    uint32_t body_end = sender->size - HIERFL_CRC_BYTES;
    if (position < HIERFL_HEADER_BYTES) {
        return sender->header[position];
    }
    if (position < body_end) {
        return sender->body[position - HIERFL_HEADER_BYTES];
    }
    return (uint8_t)(sender->crc >> 8 * (position - body_end));
}

/* Append the Base64 of the frame's next three bytes, or of its last one or two. */
static void encode_group(hierfl_sender *sender) {
    uint32_t group = 0;
    int count = 0;
    for (; count < 3 && sender->position < sender->size; count++) {
        group |= (uint32_t)take_frame_byte(sender) << (16 - 8 * count);
    }
    for (int i = 0; i < 4; i++) {
        char digit = i <= count ? BASE64[group >> (18 - 6 * i) & 63] : '=';
        sender->chunk[sender->chunk_size++] = (uint8_t)digit;
    }
}

static void fill_chunk(hierfl_sender *sender, bool is_serial) {
    size_t limit = sizeof sender->chunk - 4; /* a group of Base64 and the line's end still fit */
    sender->chunk_size = 0;
    sender->chunk_sent = 0;
    while (sender->chunk_size < limit && sender->position < sender->size) {
        if (is_serial) {
            encode_group(sender);
        } else {
            sender->chunk[sender->chunk_size++] = take_frame_byte(sender);
        }
    }
    if (is_serial && sender->position == sender->size) {
        sender->chunk[sender->chunk_size++] = '\n';
    }
}

/* Send as much as the owner takes, so that nothing that the owner prints can get into a line. */
hierfl_status hierfl_send_queued(hierfl_board *board, bool *is_sent) {
    const hierfl_callbacks *owner = &board->callbacks;
    hierfl_sender *sender = &board->sender;
    *is_sent = false;
    while (sender->chunk_sent < sender->chunk_size || sender->position < sender->size) {
        if (sender->chunk_sent == sender->chunk_size) {
            fill_chunk(sender, board->settings.is_serial);
        }
        size_t size = sender->chunk_size - sender->chunk_sent;
        int count = owner->send(owner->context, sender->chunk + sender->chunk_sent, size);
        if (count <= 0 || (size_t)count > size) {
            return count ? fail_for_loss(board) : HIERFL_OK;
        }
        sender->chunk_sent += (size_t)count;
    }
    *is_sent = true;
    return HIERFL_OK;
}
