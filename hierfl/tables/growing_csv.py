"""Reads rows that are appended to a CSV file, or that arrive in a pipe."""

from __future__ import annotations

import io
import logging
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.tables.columns import TableColumns
from hierfl.tables.csv_file import ColumnGroups, CsvFile, CsvRowBlock
from hierfl.tables.dialect import is_data_cell
from hierfl.tables.lines import check_length
from hierfl.tables.table_source import TableDecoder

log = logging.getLogger(__name__)

MAX_TITLE_LINES = 20
"""The maximum number of lines before the header, such as a board's boot messages."""

MIN_HEADERLESS_ROWS = 4
"""This many data rows without a header are an error; fewer lines can be titles."""


class GrowingCsvReader:
    """Parses a CSV file as its bytes arrive, and returns each row once its line is complete.

    An unreadable line is skipped with a warning, because the lines after it still count.

    The dialect is fixed once a row has been read with it, or after `MAX_TITLE_LINES` lines; until
    then, all lines are parsed again with each new line. The decimal sign is fixed once a number
    shows it.

    Args:
        path: the file.
        settings: the settings of the CSV reader.
        select_columns: returns the `columns` and `texts` of `CsvFile.read_blocks`, once the dialect
            is known.

    Attributes:
        bytes_fed: the number of bytes that were fed.
    """

    def __init__(
        self,
        path: Path,
        settings: Csv,
        select_columns: Callable[[CsvFile], tuple[TableColumns, ColumnGroups]],
    ) -> None:
        self._path = path
        self._settings = settings
        self._select_columns = select_columns
        self._file: CsvFile | None = None
        self._decoder = TableDecoder(path, settings)
        self._newlines = io.IncrementalNewlineDecoder(None, translate=True)
        self._pending_text = ""
        self._next_line = 1
        self.bytes_fed = 0
        self._last_warned_line = 0  # the last line that could not be read

    def feed(self, data: bytes, last: bool = False) -> list[CsvRowBlock]:
        """Take the next bytes of the file, and return the rows that they complete.

        Args:
            data: the bytes.
            last: whether the file ends here, so that its last line needs no line break.

        Raises:
            DataError: if the file is no table with these columns, or a line is beyond the limit.
        """
        self.bytes_fed += len(data)
        self._pending_text += self._newlines.decode(self._decoder.decode(data, last), last)
        self._decoder.warn_of_windows_text()
        *lines, rest = self._pending_text.split("\n")
        for number, line in enumerate([*lines, rest], self._next_line):
            check_length(line, self._path, number)
        if last:  # otherwise the rest may be half of a line that is still being written
            lines.append(rest)
        lines = [f"{line}\n" for line in lines]
        return self._parse_lines(lines, rest, last)

    def _parse_lines(self, lines: list[str], rest: str, last: bool) -> list[CsvRowBlock]:
        """Return the rows in the complete lines of the pending text, which ends in `rest`."""
        if (file := self._file or self._try_detect_dialect(lines, last)) is None:
            return []
        header_lines = 0 if self._file else file.dialect.header_lines
        blocks = self._parse_blocks(file, lines[header_lines:], self._next_line + header_lines)
        if self._file or blocks or len(lines) > MAX_TITLE_LINES:
            self._file = file
            self._pending_text = rest
            self._next_line = self._next_line + len(lines)
        return blocks

    def _try_detect_dialect(self, lines: Sequence[str], last: bool) -> CsvFile | None:
        """Return a `CsvFile` for the first lines; None if the header or rows may still come."""
        try:
            file = CsvFile(self._path, self._settings, lines)
            if not last and not file.sample_cells[0]:
                return None
            self._selection = self._select_columns(file)
        except DataError:
            if last or len(lines) > MAX_TITLE_LINES or _are_data_rows(lines[-MIN_HEADERLESS_ROWS:]):
                raise
            return None
        return file

    def _parse_blocks(self, file: CsvFile, lines: Sequence[str], first: int) -> list[CsvRowBlock]:
        """Return the rows in lines, of which the first has the number `first`."""
        try:
            block = file.parse_block(lines, first, *self._selection)
            file.drop_trailing_notes()
        except DataError as error:
            # Bisect, so that only the bad lines are lost and the others are still parsed in bulk.
            if half := len(lines) // 2:
                blocks = self._parse_blocks(file, lines[:half], first)
                return blocks + self._parse_blocks(file, lines[half:], first + half)
            # Lines are parsed repeatedly until the dialect is fixed; warn about each only once.
            if first > self._last_warned_line:
                self._last_warned_line = first
                log.warning("%s", error.message)
            return []
        return [block] if block.lines else []


def _are_data_rows(lines: Sequence[str]) -> bool:
    """Return whether `MIN_HEADERLESS_ROWS` lines have numbers in the same places."""
    forms = [[*map(is_data_cell, re.split("[,;\t| ]+", line.strip()))] for line in lines]
    return forms == forms[:1] * MIN_HEADERLESS_ROWS and any(map(any, forms))
