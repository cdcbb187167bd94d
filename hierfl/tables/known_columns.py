"""Reads a table that hierfl has written, and that another program may have saved since."""

from __future__ import annotations

import csv
import math
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path

from hierfl.config.data_section import Csv
from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.tables.cells import is_missing, parse_number
from hierfl.tables.csv_file import CsvFile
from hierfl.tables.dialect import (
    AmbiguousDecimalError,
    count_filled_cells,
    detect_decimal_sign,
    parse_records,
)
from hierfl.tables.lines import LineReader
from hierfl.tables.table_source import UnreadableTableError


class KnownColumnsReader:
    """Reads columns by name, in any dialect and order. A damaged line spoils no other line.

    Args:
        path: the file.
        names: the columns to read, as far as the file has them.
        numeric: the columns in `names` that have numbers.
        required: the columns without which the file is of no use; their texts never count as
            missing.
        verbatim: further columns in which a text such as NA is a name, and not a missing value.

    Attributes:
        absent: the columns that the file lacks.

    Raises:
        DataError: if the file is no table, lacks a required column, or has unclear decimal signs.
    """

    def __init__(
        self,
        path: Path,
        names: Sequence[str],
        numeric: Collection[str],
        required: Sequence[str],
        verbatim: Collection[str] = (),
    ) -> None:
        file = CsvFile(path, Csv(features=tuple(required)))
        file.locate_columns(required)
        self.absent = [name for name in names if file.index.place(name) == ABSENT_COLUMN]
        present = [name for name in names if name not in self.absent]
        self._file = file
        self._numeric = numeric
        self._required = required
        self._verbatim = {*required, *verbatim}
        self._positions = dict(zip(present, file.locate_columns(present), strict=True))
        self._min_cells = max(self._positions.values()) + 1
        cells = [file.sample_cells[at] for name, at in self._positions.items() if name in numeric]
        try:
            self._decimal = detect_decimal_sign(cells, [], file.dialect.separator, None) or "."
        except AmbiguousDecimalError as error:
            problem = f"the decimal sign of {' and '.join(error.args)} is not clear"
            raise UnreadableTableError(f"{path}: {problem}") from None

    def iter_lines(self) -> Iterator[tuple[int, str]]:
        """Yield the number and the text of each line below the header."""
        file = self._file
        with file.source.open_text() as stream:
            lines = enumerate(LineReader(stream, file.path), 1)
            yield from islice(lines, file.dialect.header_lines, None)

    def parse_line(self, line: str) -> dict[str, str | float] | None:
        """Return a line's values by column, without missing values; None if it has no cells.

        Raises:
            ValueError: with the reason, if the line is no row of the table.
        """
        try:
            record = next(parse_records([line], self._file.dialect.separator), None)
        except csv.Error as error:
            raise ValueError(str(error)) from None
        if record is None:
            return None
        cells = record.cells
        width = len(self._file.names)
        if len(cells) < self._min_cells or count_filled_cells(cells) > width:
            raise ValueError(f"{width} cells expected, {len(cells)} found")
        values: dict[str, str | float] = {}
        for name, position in self._positions.items():
            if not (cell := cells[position]):
                continue
            if name in self._numeric:
                number = parse_number(cell, self._decimal)
                if number is None:
                    raise ValueError(f"{name} is not a number: {cell[:30]!r}")
                if not math.isnan(number):
                    values[name] = number
            elif name in self._verbatim or not is_missing(cell):
                values[name] = cell
        if empty := [name for name in self._required if name not in values]:
            raise ValueError(f"{empty[0]} is empty")
        return values
