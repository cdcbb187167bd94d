"""The bounded log into which a board records its rows."""

import os

from hierfl_files import describe_error, remove_file
from hierfl_rows import LOG_FOLDER, list_log_parts, make_part_path, read_lines, split_cells

LOG_PARTS = 4  # a full log loses its oldest part
MAX_QUEUED_ROWS = 256
ROWS_PER_WRITE = 16


def join_cells(values):
    """Return a line of CSV; None is an empty cell."""
    cells = ["" if value is None else str(value).replace("\n", " ").strip() for value in values]
    for i, cell in enumerate(cells):
        if "," in cell or '"' in cell:
            cells[i] = '"' + cell.replace('"', '""') + '"'
    return ",".join(cells) + "\n"


class RowLog:
    """Keeps the latest rows in flash, in a few CSV files whose names say how many came before.

    Attributes:
        capacity: the largest number of rows in flash.
        lost_rows: the number of rows for which the queue or the flash had no room.
    """

    def __init__(self, capacity):
        self.capacity = capacity
        self.lost_rows = 0
        self._queue = []  # rows, and None for the end of a series
        self._parts = None  # the rows before each file; None: the flash has not been read
        self._end = 0  # the rows that were ever written
        self._names = []  # the columns of the newest file; empty: the next row begins a file
        self._begins_series = True

    def add(self, row):
        """Queue a row, or None to end a series. A timer may call this: it touches no file."""
        if len(self._queue) < MAX_QUEUED_ROWS:
            self._queue.append(row and dict(row))
            return
        self.lost_rows += bool(row)
        if self._queue[-1]:
            self._queue.append(None)  # no window may span the hole

    def count_queued_rows(self):
        """Return the number of rows that are not in flash yet."""
        return len(self._queue)

    def write_some(self):
        """Move up to `ROWS_PER_WRITE` rows from the queue to the flash."""
        rows = self._queue[:ROWS_PER_WRITE]
        try:
            if self._parts is None:
                self._find_end()
            self._append_rows(rows)
        except OSError as error:
            print("rows are lost:", describe_error(error))
            self.lost_rows += len(rows) - rows.count(None)
            self._parts = None
            self._begins_series = True
        del self._queue[: len(rows)]

    def _find_end(self):
        if LOG_FOLDER not in os.listdir("."):
            os.mkdir(LOG_FOLDER)
        parts = list_log_parts() or [0]
        first = parts[-1]
        path = make_part_path(first)
        header = None
        size = 0
        self._end = first
        for line in read_lines(path):
            header = header or line
            size += len(line) + 1
            self._end += line != header
        # What follows a line without an ending would make a wrong row of it.
        is_whole = header and size == os.stat(path)[6]
        self._names = (is_whole and split_cells(header)) or []
        self._parts = parts

    def _append_rows(self, rows):
        text = ""
        for row in rows:
            if not row or not join_cells(row.values()).strip(",\n"):
                self._begins_series = True
                continue
            is_full = self._end - self._parts[-1] >= self.capacity // LOG_PARTS
            if is_full or any(name not in self._names for name in row):
                self._append_text(text)
                text = ""
                self._begin_part(row)
            while self._end - self._parts[0] >= self.capacity:
                remove_file(make_part_path(self._parts.pop(0)))
            if self._begins_series:
                text += join_cells(self._names)
                self._begins_series = False
            text += join_cells([row.get(name) for name in self._names])
            self._end += 1
        self._append_text(text)

    def _append_text(self, text):
        if text:
            with open(make_part_path(self._parts[-1]), "ab") as file:
                file.write(text.encode())

    def _begin_part(self, row):
        if any(name not in self._names for name in row):
            self._names = sorted(set(self._names) | set(row))
        if self._parts[-1] != self._end:
            self._parts.append(self._end)
        self._begins_series = True
        # The new file exists before old ones go, so that a power cut cannot reset the numbers.
        open(make_part_path(self._end), "wb").close()
