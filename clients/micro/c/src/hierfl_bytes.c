/* Reads and writes numbers, texts and files with a checksum, always within their bounds. */
#include "hierfl_internal.h"

/* Continue a CRC-32 as zlib does. Four bits at a time need a table of only 64 bytes. */
uint32_t hierfl_update_crc(uint32_t crc, const void *data, size_t size) {
    static const uint32_t remainders[16] = {
        0x00000000, 0x1DB71064, 0x3B6E20C8, 0x26D930AC, 0x76DC4190, 0x6B6B51F4,
        0x4DB26158, 0x5005713C, 0xEDB88320, 0xF00F9344, 0xD6D6A3E8, 0xCB61B38C,
        0x9B64C2B0, 0x86D3D2D4, 0xA00AE278, 0xBDBDF21C,
    };
    const uint8_t *bytes = (const uint8_t *)data;
    crc = ~crc;
    for (size_t i = 0; i < size; i++) {
        crc ^= bytes[i];
        crc = (crc >> 4) ^ remainders[crc & 15];
        crc = (crc >> 4) ^ remainders[crc & 15];
    }
    return ~crc;
}

/* Return the next `size` bytes; NULL if there are fewer. */
const uint8_t *hierfl_read_bytes(hierfl_reader *reader, size_t size) {
    if (size > reader->left) {
        reader->is_malformed = true;
        reader->left = 0;
        return NULL;
    }
    const uint8_t *bytes = reader->at;
    reader->at += size;
    reader->left -= size;
    return bytes;
}

/* Return an unsigned integer of 1, 2 or 4 bytes. */
uint32_t hierfl_read_integer(hierfl_reader *reader, size_t size) {
    uint32_t value = 0;
    const uint8_t *bytes = hierfl_read_bytes(reader, size);
    if (bytes) {
        memcpy(&value, bytes, size);
    }
    return value;
}

void hierfl_read_floats(hierfl_reader *reader, float *values, size_t count) {
    const uint8_t *bytes = hierfl_read_bytes(reader, count * sizeof(float));
    if (bytes) {
        memcpy(values, bytes, count * sizeof(float));
    }
}

float hierfl_read_float(hierfl_reader *reader) {
    float value = 0;
    hierfl_read_floats(reader, &value, 1);
    return value;
}

bool hierfl_is_read_whole(const hierfl_reader *reader) {
    return !reader->is_malformed && !reader->left;
}

void hierfl_append_bytes(hierfl_text *text, const void *data, size_t size) {
    if (text->is_cut) {
        return;
    }
    if (size >= text->size - text->length) {
        size = text->size - text->length - 1;
        text->is_cut = true;
    }
    memcpy(text->data + text->length, data, size);
    text->length += size;
    text->data[text->length] = 0;
}

void hierfl_append(hierfl_text *text, const char *part) {
    hierfl_append_bytes(text, part, strlen(part));
}

void hierfl_append_number(hierfl_text *text, uint32_t number) {
    char digits[10];
    size_t first = sizeof digits;
    do {
        digits[--first] = (char)('0' + number % 10);
        number /= 10;
    } while (number);
    hierfl_append_bytes(text, digits + first, sizeof digits - first);
}

/* Replace the board's message, which the owner and the gateway get after an error. */
hierfl_text hierfl_begin_message(hierfl_board *board, const char *start) {
    hierfl_text text = {board->message, sizeof board->message, 0, false};
    hierfl_append(&text, start);
    return text;
}

/* Set the board's message, and return the error. */
hierfl_status hierfl_fail_with(hierfl_board *board, hierfl_status error, const char *message) {
    hierfl_begin_message(board, message);
    return error;
}

/* Likewise, with the usual message of an error of the memory, of the storage or in a request. */
hierfl_status hierfl_fail(hierfl_board *board, hierfl_status error) {
    if (error == HIERFL_ERROR_STORAGE) {
        return hierfl_fail_with(board, error, "its storage is missing, full or damaged");
    }
    if (error != HIERFL_ERROR_MEMORY) {
        return hierfl_fail_with(board, error, "a malformed request");
    }
    hierfl_text text =
        hierfl_begin_message(board, "its buffer is too small: raise HIERFL_BUFFER_BYTES");
    if (board->lacking_bytes) {
        hierfl_append(&text, " by ");
        hierfl_append_number(&text, board->lacking_bytes);
        hierfl_append(&text, " or more");
    }
    return error;
}

/* These two do not call the owner for no bytes. */
bool hierfl_read_file(hierfl_board *board, hierfl_file file, uint32_t offset, void *data,
                      size_t size) {
    return !size || board->callbacks.read_file(board->callbacks.context, file, offset, data, size);
}

bool hierfl_write_file(hierfl_board *board, hierfl_file file, uint32_t offset, const void *data,
                       size_t size) {
    return !size || board->callbacks.write_file(board->callbacks.context, file, offset, data, size);
}

/* Write a file that consists of some parts and their CRC. */
bool hierfl_write_parts(hierfl_board *board, hierfl_file file, const hierfl_part *parts,
                        size_t count) {
    const hierfl_callbacks *owner = &board->callbacks;
    uint32_t offset = 0;
    uint32_t crc = 0;
    for (const hierfl_part *part = parts; part < parts + count; part++) {
        if (!hierfl_write_file(board, file, offset, part->data, part->size)) {
            return false;
        }
        crc = hierfl_update_crc(crc, part->data, part->size);
        offset += (uint32_t)part->size;
    }
    return hierfl_write_file(board, file, offset, &crc, sizeof crc) &&
           owner->finish_file(owner->context, file);
}

/* Fill parts from a file of `hierfl_write_parts`; return false if it is missing or damaged. */
bool hierfl_read_parts(hierfl_board *board, hierfl_file file, const hierfl_part *parts,
                       size_t count) {
    uint32_t offset = 0;
    uint32_t crc = 0;
    for (const hierfl_part *part = parts; part < parts + count; part++) {
        if (!hierfl_read_file(board, file, offset, part->data, part->size)) {
            return false;
        }
        crc = hierfl_update_crc(crc, part->data, part->size);
        offset += (uint32_t)part->size;
    }
    uint32_t stored;
    return hierfl_read_file(board, file, offset, &stored, sizeof stored) && stored == crc;
}
