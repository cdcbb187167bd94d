// The way to the gateway, which is any Stream: the serial port, or a client of the Wi-Fi.
#pragma once

#include <Arduino.h>

#include "src/hierfl_settings.h"

#if HIERFL_IS_SERIAL

Stream &gateway = Serial;

bool connect_gateway(void *) {
  return true;
}

bool is_connected() {
  return true;
}

void disconnect_gateway(void *) {}

#else

#if HIERFL_USES_TLS && !defined(ESP32)
#error "The sketch has TLS only for an ESP32: use gateway.serial, or see `hierfl docs micro-c`."
#endif

#include <WiFi.h>
#if HIERFL_USES_TLS
#include <WiFiClientSecure.h>
WiFiClientSecure client;
#else
WiFiClient client;
#endif
Stream &gateway = client;

const uint32_t JOIN_MS = 120000;  // Wi-Fi can be dead and say that it is connected
uint32_t answered_at = -JOIN_MS;

bool connect_gateway(void *) {
  if (*HIERFL_WIFI_NAME && millis() - answered_at >= JOIN_MS) {
    answered_at = millis();
    WiFi.disconnect();
    WiFi.begin(HIERFL_WIFI_NAME, *HIERFL_WIFI_PASSWORD ? HIERFL_WIFI_PASSWORD : nullptr);
  }
  IPAddress address;
  if (WiFi.status() != WL_CONNECTED || WiFi.hostByName(HIERFL_HOST, address) != 1) {
    return false;
  }
#if HIERFL_USES_TLS
  // Without the edge's name, any member of the federation could pose as the gateway.
  return client.connect(address, HIERFL_PORT, HIERFL_EDGE, HIERFL_CA, HIERFL_CERTIFICATE,
                        HIERFL_KEY) == 1;
#else
  return client.connect(address, HIERFL_PORT) == 1;
#endif
}

bool is_connected() {
  return client.connected();
}

void disconnect_gateway(void *) {
  answered_at = millis();
  client.stop();
}

#endif

int receive_bytes(void *, uint8_t *data, size_t size) {
  size_t count = 0;
  while (count < size && gateway.available() > 0) {
    data[count++] = gateway.read();
  }
  return count || is_connected() ? (int)count : -1;
}

int send_bytes(void *, const uint8_t *data, size_t size) {
  return is_connected() ? (int)gateway.write(data, size) : -1;
}
