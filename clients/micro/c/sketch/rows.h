// The rows that the board learns from: those that `hierfl micro` was given, and then its log.
#pragma once

#include "src/hierfl_rows.h"
#include "storage.h"

uint32_t part_first[LOG_PARTS];
uint32_t part_rows[LOG_PARTS];
uint32_t log_end;  // the number of the next row; a part that is damaged leaves its rest unused

uint32_t locate_log_row(uint32_t number) {
  return sizeof(PartHeader) + number % PART_ROWS * sizeof(LogRow);
}

// Find the rows that were recorded before the restart, with the same columns and period.
void begin_log() {
  for (int part = 0; part < LOG_PARTS; part++) {
    PartHeader header;
    uint32_t size = measure_log_part(part);
    if (size < sizeof header || !read_log_part(part, 0, &header, sizeof header) ||
        header.format != HIERFL_LOG_FORMAT) {
      continue;
    }
    part_first[part] = header.first;
    part_rows[part] = (size - sizeof header) / sizeof(LogRow);
    bool is_torn = (size - sizeof header) % sizeof(LogRow);
    uint32_t end = header.first + (is_torn ? PART_ROWS : part_rows[part]);
    log_end = end > log_end ? end : log_end;
  }
}

// Add a row to the log, and return whether the storage has taken it.
bool append_to_log(const LogRow &row) {
  int part = log_end / PART_ROWS % LOG_PARTS;
  if (log_end % PART_ROWS == 0) {
    PartHeader header = {HIERFL_LOG_FORMAT, log_end};
    part_first[part] = log_end;
    part_rows[part] = 0;
    if (!write_log_part(part, 0, &header, sizeof header)) {
      return false;
    }
  }
  if (!write_log_part(part, locate_log_row(log_end), &row, sizeof row)) {
    log_end = part_first[part] + (part_rows[part] ? PART_ROWS : 0);
    return false;
  }
  part_rows[part]++;
  log_end++;
  return true;
}

int read_given_row(hierfl_row *row) {
  hierfl_given_row given;
  HIERFL_COPY_FROM_FLASH(&given, HIERFL_GIVEN + row->number, sizeof given);
  memcpy(row->values, given.values, sizeof given.values);
  row->label = HIERFL_GIVEN_CLASSES[given.label];
  row->begins_series = given.begins_series;
  return 1;
}

int read_row(void *, hierfl_row *row) {
  static LogRow logged;  // the library reads the label after this call
  if (row->number < HIERFL_GIVEN_ROWS) {
    return read_given_row(row);
  }
  uint32_t number = row->number - HIERFL_GIVEN_ROWS;
  if (number + LOG_PARTS * PART_ROWS < log_end) {
    number = log_end - LOG_PARTS * PART_ROWS;
  }
  for (; number < log_end; number += PART_ROWS - number % PART_ROWS) {
    int part = number / PART_ROWS % LOG_PARTS;
    if (number - part_first[part] < part_rows[part] &&
        read_log_part(part, locate_log_row(number), &logged, sizeof logged)) {
      logged.label[sizeof logged.label - 1] = 0;
      memcpy(row->values, logged.values, sizeof logged.values);
      row->number = HIERFL_GIVEN_ROWS + number;
      row->label = logged.label;
      row->begins_series = logged.begins_series;
      return 1;
    }
  }
  return 0;
}
