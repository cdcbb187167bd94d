// The library's files and the log's files: in LittleFS where the core has it, and otherwise in RAM.
#pragma once

#include <Arduino.h>

#include "src/hierfl_settings.h"

const int LOG_PARTS = 4;  // a full log loses its oldest part
const uint32_t PART_ROWS = HIERFL_LOG_ROWS / LOG_PARTS;

// A part of the log is this header, and then its rows.
struct PartHeader {
  uint32_t format;  // HIERFL_LOG_FORMAT
  uint32_t first;   // the number of rows that were recorded before
};

struct LogRow {
  float values[HIERFL_COLUMN_COUNT];
  char label[HIERFL_LABEL_BYTES];
  bool begins_series;
};

#if defined(ESP32) || (defined(ARDUINO_ARCH_RP2040) && !defined(ARDUINO_ARCH_MBED))

#include <LittleFS.h>

File open_file;  // it stays open, since a step reads many samples
int open_number = -1;
bool is_writing;

// Return whether there is a file system.
bool begin_storage() {
#ifdef ESP32
  return LittleFS.begin(true);  // formats a new flash
#else
  return LittleFS.begin();
#endif
}

bool open_stored_file(hierfl_file file, bool writes) {
  char path[] = "/hierfl-0.bin";
  path[8] += file;
  open_file.close();
  open_number = -1;
  if (writes || LittleFS.exists(path)) {
    open_file = LittleFS.open(path, writes ? "w" : "r");
    open_number = open_file ? file : -1;
  }
  is_writing = writes;
  return open_number == file;
}

bool read_file(void *, hierfl_file file, uint32_t offset, void *data, size_t size) {
  bool is_open = (open_number == file && !is_writing) || open_stored_file(file, false);
  return is_open && open_file.seek(offset) && (size_t)open_file.read((uint8_t *)data, size) == size;
}

bool write_file(void *, hierfl_file file, uint32_t offset, const void *data, size_t size) {
  bool is_open = offset || open_stored_file(file, true);
  return is_open && open_file.write((const uint8_t *)data, size) == size;
}

bool finish_file(void *, hierfl_file) {
  open_file.close();
  open_number = -1;
  return true;
}

File log_file;  // of its own, since rows are recorded while the library writes
int open_part = -1;
char open_mode;

// Let all rows so far survive a power cut.
void flush_log() {
  log_file.close();
  open_part = -1;
}

bool open_log_part(int part, const char *mode) {
  if (part != open_part || *mode != open_mode || *mode == 'w') {
    char path[] = "/hierfl-log-0.bin";
    path[12] += part;
    flush_log();
    if (*mode != 'r' || LittleFS.exists(path)) {
      log_file = LittleFS.open(path, mode);
      open_part = log_file ? part : -1;
      open_mode = *mode;
    }
  }
  return open_part == part;
}

uint32_t measure_log_part(int part) {
  return open_log_part(part, "r") ? log_file.size() : 0;
}

bool read_log_part(int part, uint32_t offset, void *data, size_t size) {
  return open_log_part(part, "r") && log_file.seek(offset) &&
         (size_t)log_file.read((uint8_t *)data, size) == size;
}

// Append to a part, which has `offset` bytes; 0 discards its old content.
bool write_log_part(int part, uint32_t offset, const void *data, size_t size) {
  return open_log_part(part, offset ? "a" : "w") &&
         log_file.write((const uint8_t *)data, size) == size;
}

#else

#warning "hierfl keeps its files in RAM, so a restart loses model and log: adapt storage.h."

const size_t FILE_SIZES[HIERFL_FILE_COUNT] = {
    HIERFL_MODEL_FILE_BYTES,   HIERFL_MODEL_FILE_BYTES,
    HIERFL_ROUND_FILE_BYTES,   HIERFL_ROUND_FILE_BYTES,
    HIERFL_ROUND_FILE_BYTES,   HIERFL_SUMMARY_FILE_BYTES,
    HIERFL_SAMPLES_FILE_BYTES,
};
uint8_t files[2 * HIERFL_MODEL_FILE_BYTES + 3 * HIERFL_ROUND_FILE_BYTES +
              HIERFL_SUMMARY_FILE_BYTES + HIERFL_SAMPLES_FILE_BYTES];
uint8_t log_parts[LOG_PARTS][sizeof(PartHeader) + PART_ROWS * sizeof(LogRow)];

bool begin_storage() {
  return true;
}

// Return where some bytes of a file are; nullptr if the file cannot have them.
uint8_t *locate_bytes(hierfl_file file, uint32_t offset, size_t size) {
  uint8_t *start = files;
  for (int earlier = 0; earlier < file; earlier++) {
    start += FILE_SIZES[earlier];
  }
  return offset + size <= FILE_SIZES[file] ? start + offset : nullptr;
}

bool read_file(void *, hierfl_file file, uint32_t offset, void *data, size_t size) {
  const uint8_t *stored = locate_bytes(file, offset, size);
  return stored && memcpy(data, stored, size);
}

bool write_file(void *, hierfl_file file, uint32_t offset, const void *data, size_t size) {
  uint8_t *stored = locate_bytes(file, offset, size);
  return stored && memcpy(stored, data, size);
}

bool finish_file(void *, hierfl_file) {
  return true;
}

void flush_log() {}

uint32_t measure_log_part(int) {
  return 0;  // it is only asked after a restart
}

bool read_log_part(int part, uint32_t offset, void *data, size_t size) {
  return memcpy(data, log_parts[part] + offset, size);
}

bool write_log_part(int part, uint32_t offset, const void *data, size_t size) {
  return memcpy(log_parts[part] + offset, data, size);
}

#endif
