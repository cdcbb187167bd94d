// A sensor node: it records rows, takes part in runs, and uses the model. Fill in the first two
// functions. `hierfl micro` does not overwrite the files of this folder.
#include <hierfl.h>
#include <hierfl_settings.h>

#include "gateway_stream.h"
#include "storage.h"

const char *const COLUMNS[] = {HIERFL_COLUMNS};
const size_t COLUMN_COUNT = sizeof COLUMNS / sizeof *COLUMNS;
const uint32_t PERIOD_MS = 10000;  // from one reading to the next

uint8_t buffer[HIERFL_BUFFER_BYTES];
hierfl_board *board;
float rows[HIERFL_LOG_ROWS][COLUMN_COUNT];  // the latest readings, the oldest first
size_t row_count;
uint32_t dropped_rows;
uint32_t read_at;

// Write a value for each of COLUMNS, such as `values[0] = analogRead(A0)`, and return true.
// A class is a whole number. NAN, which all values are at first, is a missing one.
bool read_sensors(float *values) {
  (void)values;
  return false;
}

void use_prediction(const hierfl_prediction &prediction) {
  if (prediction.label) {
    Serial.println(prediction.label);
  } else {
    Serial.println(prediction.values ? prediction.values[0] : prediction.score);
  }
}

int read_row(void *, hierfl_row *row) {
  if (row->number < dropped_rows) {
    row->number = dropped_rows;
  }
  if (row->number - dropped_rows >= row_count) {
    return 0;
  }
  memcpy(row->values, rows[row->number - dropped_rows], sizeof rows[0]);
  return 1;
}

void record_and_predict() {
  if (row_count == HIERFL_LOG_ROWS) {  // a quarter at a time, so that rows are seldom moved
    dropped_rows += HIERFL_LOG_ROWS / 4;
    row_count -= HIERFL_LOG_ROWS / 4;
    memmove(rows, rows + HIERFL_LOG_ROWS / 4, row_count * sizeof rows[0]);
  }
  for (float &value : rows[row_count]) {
    value = NAN;
  }
  if (!read_sensors(rows[row_count])) {
    return;
  }
  row_count++;
  size_t needed = hierfl_count_input_rows(board);
  hierfl_prediction prediction;
  if (needed && needed <= row_count &&
      hierfl_predict(board, rows[row_count - needed], needed, &prediction) == HIERFL_OK) {
    use_prediction(prediction);
  }
}

void setup() {
  Serial.begin(115200);
  begin_storage();
  hierfl_settings settings = HIERFL_SETTINGS(COLUMNS, COLUMN_COUNT, HIERFL_LOG_ROWS);
  hierfl_callbacks callbacks = {
      nullptr,  connect_gateway, disconnect_gateway, receive_bytes, send_bytes,
      read_row, read_file,       write_file,         finish_file,
  };
  board = hierfl_create(buffer, sizeof buffer, &settings, &callbacks);
}

void loop() {
  if (millis() - read_at >= PERIOD_MS) {
    read_at = millis();
    record_and_predict();
  }
  if (hierfl_poll(board, millis()) < 0) {
    Serial.println(hierfl_get_message(board));
  }
}
