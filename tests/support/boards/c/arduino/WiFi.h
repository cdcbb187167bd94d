// Stands for the Wi-Fi, on the loopback address. In simulated time, the gateway is off, and each
// attempt to connect takes CONNECT_MS.
#pragma once

#include <Arduino.h>
#include <arpa/inet.h>
#include <errno.h>
#include <signal.h>
#include <sys/socket.h>

struct IPAddress {};
enum { WL_CONNECTED };

static struct {
  void begin(const char *, const char *) {}
  void disconnect() {}
  int status() { return WL_CONNECTED; }
  int hostByName(const char *, IPAddress &) { return 1; }
} WiFi;

struct WiFiClient : Stream {
  int descriptor = -1;
  uint8_t next;

  int connect(IPAddress, uint16_t port) {
    if (simulated_s) {
      delay(atoi(getenv("CONNECT_MS")));
      return 0;
    }
    signal(SIGPIPE, SIG_IGN);
    sockaddr_in address = {};
    address.sin_family = AF_INET;
    address.sin_port = htons(port);
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    stop();
    descriptor = socket(AF_INET, SOCK_STREAM, 0);
    return !::connect(descriptor, (sockaddr *)&address, sizeof address);
  }
  void stop() {
    close(descriptor);
    descriptor = -1;
  }
  bool connected() {
    int count = available();
    return count > 0 || (count < 0 && errno == EAGAIN);
  }
  int available() override { return recv(descriptor, &next, 1, MSG_PEEK | MSG_DONTWAIT); }
  int read() override { return recv(descriptor, &next, 1, 0) == 1 ? next : -1; }
  size_t write(const uint8_t *data, size_t size) override { return send(descriptor, data, size, 0); }
};
