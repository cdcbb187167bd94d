// Stands for LittleFS, in the folder `flash`; without that folder, there is no file system.
#pragma once

#include <Arduino.h>

#include <string>

struct File {
  FILE *file;

  explicit operator bool() const { return file; }
  bool seek(uint32_t offset) { return !fseek(file, offset, SEEK_SET); }
  int read(uint8_t *data, size_t count) { return fread(data, 1, count, file); }
  size_t write(const uint8_t *data, size_t count) { return fwrite(data, 1, count, file); }
  size_t size() { return fseek(file, 0, SEEK_END) ? 0 : ftell(file); }
  void close() {
    if (file) {
      fclose(file);
    }
    file = nullptr;
  }
};

static struct {
  bool begin() { return exists(""); }
  bool exists(std::string path) { return !access(("flash" + path).c_str(), F_OK); }
  File open(std::string path, const char *mode) { return {fopen(("flash" + path).c_str(), mode)}; }
} LittleFS;
