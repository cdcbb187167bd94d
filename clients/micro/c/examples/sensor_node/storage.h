// The library's files: in LittleFS where the core has it, and otherwise in RAM.
#pragma once

#include <Arduino.h>
#include <hierfl.h>
#include <hierfl_settings.h>

#if defined(ESP32) || (defined(ARDUINO_ARCH_RP2040) && !defined(ARDUINO_ARCH_MBED))

#include <LittleFS.h>

File open_file;  // it stays open, since a step reads many samples
int open_number = -1;
bool is_writing;

void begin_storage() {
#ifdef ESP32
  LittleFS.begin(true);  // formats a new flash
#else
  LittleFS.begin();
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

#else

#warning "hierfl keeps its files in RAM, so a power cut loses the model: adapt storage.h."

const size_t FILE_SIZES[HIERFL_FILE_COUNT] = {
    HIERFL_MODEL_FILE_BYTES,   HIERFL_MODEL_FILE_BYTES,
    HIERFL_ROUND_FILE_BYTES,   HIERFL_ROUND_FILE_BYTES,
    HIERFL_ROUND_FILE_BYTES,   HIERFL_SUMMARY_FILE_BYTES,
    HIERFL_SAMPLE_BYTES * HIERFL_LOG_ROWS,
};
uint8_t files[2 * HIERFL_MODEL_FILE_BYTES + 3 * HIERFL_ROUND_FILE_BYTES +
              HIERFL_SUMMARY_FILE_BYTES + HIERFL_SAMPLE_BYTES * HIERFL_LOG_ROWS];

void begin_storage() {}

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

#endif
