// Stands for Arduino's core on this machine. With SIMULATED_S, the clock is simulated.
#pragma once

#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define ARDUINO_ARCH_RP2040
#define F(text) text

static const char *const simulated_s = getenv("SIMULATED_S");
static uint64_t simulated_us;

inline uint64_t read_clock_us() {
  timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return simulated_s ? simulated_us : now.tv_sec * 1000000ull + now.tv_nsec / 1000;
}

inline uint32_t micros() { return read_clock_us() - 1000000; }  // soon wraps around
inline uint32_t millis() { return read_clock_us() / 1000; }

inline void delay(uint32_t milliseconds) {
  if (!simulated_s) {
    usleep(1000 * milliseconds);
  } else if ((simulated_us += 1000 * milliseconds) >= 1e6 * atof(simulated_s)) {
    _exit(0);  // a power cut, which closes no file
  }
}

struct Stream {
  virtual int available() { return 0; }
  virtual int read() { return -1; }
  virtual size_t write(const uint8_t *, size_t size) { return size; }
  void begin(long) {}
  void print(double value) { fprintf(stderr, "%.2f", value); }
  void println(double value) { fprintf(stderr, "%.2f\n", value); }
  void println(const char *text) { fprintf(stderr, "%s\n", text); }
};

static Stream Serial;

void setup();
void loop();

int main() {
  setup();
  for (unsigned count = 0;; count++) {
    loop();
    if (simulated_s || count % 50 == 0) {
      delay(3);  // no divisor of the period
    }
  }
}
