// A sensor node: it records rows, takes part in runs, and uses the model. Fill in the first two
// functions. `hierfl micro` overwrites neither this file nor the headers beside it.
#include "gateway_stream.h"
#include "rows.h"
#include "src/hierfl_settings.h"

const char *const COLUMNS[] = {HIERFL_COLUMNS};
const int64_t PERIOD_US = HIERFL_PERIOD_US;  // from one reading to the next; 0: it is unknown
const int64_t MAX_DELAY_US = PERIOD_US * (1 + HIERFL_WINDOW / 4);  // a longer delay is a gap
const uint32_t FLUSH_MS = 5000;  // rows wait so long for others, since each write wears the flash

uint8_t buffer[HIERFL_BUFFER_BYTES];
hierfl_board *board;
float latest[HIERFL_WINDOW][HIERFL_COLUMN_COUNT];  // the oldest reading first
size_t latest_count;
bool is_recording;  // whether the last reading is in the log
int64_t wait_us;    // until the next reading
uint32_t looped_at;
uint32_t flushed_at;

// Write a value for each of COLUMNS, such as `values[0] = analogRead(A0)`, and return true.
// NAN, which all values are at first, is a missing one. A class is no value but a text, such as
// `label = "wave"`. A row without its class or target is predicted, but not recorded.
bool read_sensors(float *values, const char *&label) {
  (void)values;
  (void)label;
  return false;
}

void use_prediction(const hierfl_prediction &prediction) {
  if (prediction.label) {
    Serial.println(prediction.label);
  } else if (prediction.values) {
    Serial.println(prediction.values[0]);
  } else {
    Serial.print(prediction.score);
    Serial.println(prediction.is_alarm ? " ALARM" : "");
  }
}

// Add a row to the log if it can be learnt, and return whether it is there.
bool record_row(LogRow &row, const char *label) {
  bool has_targets = true;
  for (int i = HIERFL_FEATURE_COUNT; i < HIERFL_COLUMN_COUNT; i++) {
    has_targets = has_targets && !isnan(row.values[i]);
  }
  if (HIERFL_HAS_CLASSES) {
    if (label ? strlen(label) >= sizeof row.label : has_targets) {
      Serial.println(F("a class must be in `label`, and shorter than HIERFL_LABEL_BYTES"));
      return false;
    }
    strcpy(row.label, label ? label : "");
    has_targets = *row.label;
  }
  row.begins_series = !is_recording;
  if (has_targets && !append_to_log(row)) {
    Serial.println(F("a row is lost: the flash is full"));
    return false;
  }
  return has_targets;
}

// Predict for each row, or for windows that overlap by half.
void predict_latest(const float *values) {
  memcpy(latest[latest_count++], values, sizeof latest[0]);
  if (latest_count < HIERFL_WINDOW) {
    return;
  }
  hierfl_prediction prediction;
  if (hierfl_predict(board, latest[0], HIERFL_WINDOW, &prediction) == HIERFL_OK) {
    use_prediction(prediction);
  }
  latest_count = HIERFL_WINDOW / 2;
  memmove(latest, latest + HIERFL_WINDOW - latest_count, latest_count * sizeof latest[0]);
}

void mark_gap() {
  is_recording = false;
  latest_count = 0;
}

void take_reading() {
  LogRow row = {};
  for (float &value : row.values) {
    value = NAN;
  }
  const char *label = nullptr;
  if (read_sensors(row.values, label)) {
    is_recording = record_row(row, label);
    predict_latest(row.values);
  } else {
    mark_gap();
  }
}

void setup() {
  Serial.begin(115200);
  while (!begin_storage()) {  // repeated, since a serial monitor opens late
    Serial.println(F("the flash has no file system: choose one in Tools > Flash Size (Pico) or "
                     "Partition Scheme (ESP32)"));
    delay(5000);
  }
  if (!PERIOD_US) {
    Serial.println(F("no sensor is read until `hierfl micro` gets --period"));
  }
  begin_log();
  hierfl_settings settings = HIERFL_SETTINGS(COLUMNS, HIERFL_COLUMN_COUNT, HIERFL_LOG_ROWS);
  hierfl_callbacks callbacks = {
      nullptr,  connect_gateway, disconnect_gateway, receive_bytes, send_bytes,
      read_row, read_file,       write_file,         finish_file,
  };
  board = hierfl_create(buffer, sizeof buffer, &settings, &callbacks);
  hierfl_set_table_rows(board, HIERFL_GIVEN_ROWS);
  looped_at = micros();
}

void loop() {
  uint32_t now = micros();
  wait_us -= now - looped_at;
  looped_at = now;
  if (PERIOD_US && wait_us <= 0) {
    if (-wait_us > MAX_DELAY_US) {
      wait_us = 0;
      mark_gap();
    }
    wait_us += PERIOD_US;  // counted from when the reading was due, so that the rate holds
    take_reading();
  }
  if (millis() - flushed_at >= FLUSH_MS) {
    flushed_at = millis();
    flush_log();
  }
  if (hierfl_poll(board, millis()) < 0) {
    Serial.println(hierfl_get_message(board));
  }
}
