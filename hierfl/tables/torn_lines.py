"""Finds the lines of a CSV log that a power cut has torn.

The start of a row is then followed by zero bytes, with which a file system pads the file, or by
whatever the logger writes first after the boot: a line break, its header or a row.
"""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

from hierfl.tables.cells import parse_number_any_decimal
from hierfl.tables.dialect import (
    CsvDialect,
    count_filled_cells,
    is_data_cell,
    parse_records,
)

ROWS_PER_TORN_LINE = 50
MIN_WHOLE_ROWS = 10
"""Fewer rows do not show that a line is an exception."""

_NUMBER_PIECES_PATTERN = re.compile(r"[-+.,\d][-+.,\deE]*")


@dataclass(frozen=True)
class TornLineFinder:
    """Tells the torn lines of one file from its rows.

    Attributes:
        dialect: the file's layout.
        min_cells: the number of cells that a row needs.
        numbers: the positions of the columns that are read as numbers.
        headers: the cells of the lines above the rows, which a logger may repeat.
        missing_texts: the cells that stand for a missing value.
    """

    dialect: CsvDialect
    min_cells: int
    numbers: Container[int]
    headers: Container[list[str]]
    missing_texts: Container[str]

    def find_lines(self, lines: Iterable[str]) -> set[int]:
        """Return the numbers of the torn lines, given all lines below the header.

        The set is empty if too many lines look torn, or three lines in a row, since such damage has
        another cause than a power cut.
        """
        torn: set[int] = set()
        notes: list[int] = []  # they are torn lines only if a row follows
        rows = 0
        is_in_quotes = False
        pairs = pairwise(chain(lines, [""]))
        for number, (line, following) in enumerate(pairs, self.dialect.header_lines + 1):
            if is_in_quotes:
                is_in_quotes = line.count('"') % 2 == 0
                continue
            cells = self._split_line(line)
            if not cells or cells in self.headers:
                continue
            if self._is_whole(line, cells):
                rows += 1
                torn.update(notes)
                notes.clear()
            elif _ends_in_quotes(cells) and self._continues_cell(following):
                is_in_quotes = True
            elif "\0" in line or line[0].isdigit() or any(map(is_data_cell, cells)):
                torn.add(number)
            elif not line.startswith("#"):
                notes.append(number)
        are_few = rows >= MIN_WHOLE_ROWS and len(torn) <= math.ceil(rows / ROWS_PER_TORN_LINE)
        are_apart = not any({number + 1, number + 2} <= torn for number in torn)
        return torn if are_few and are_apart else set()

    def _split_line(self, line: str) -> list[str]:
        try:
            return next(
                (record.cells for record in parse_records([line], self.dialect.separator)), []
            )
        except csv.Error:
            return []

    def _continues_cell(self, line: str) -> bool:
        """Return whether the line after an open quote is more of that cell, and no row."""
        is_row = line.count('"') % 2 == 0 and self._is_whole(line, self._split_line(line))
        return bool(line) and not is_row

    def _is_whole(self, line: str, cells: Sequence[str]) -> bool:
        names = self.dialect.names
        if not cells or "\0" in line.lstrip("\0") or _ends_in_quotes(cells):
            return False
        if len(cells) < self.min_cells or count_filled_cells(cells) > len(names):
            return False
        if cells[0].endswith(names[0]) and tuple(cells[1:]) == names[1:]:
            return False
        # A tear in the first or the last cell leaves the number of cells as it is.
        return not any(
            at in self.numbers
            and cells[at] not in self.missing_texts
            and _NUMBER_PIECES_PATTERN.fullmatch(cells[at])
            and parse_number_any_decimal(cells[at]) is None
            for at in (0, len(cells) - 1)
        )


def _ends_in_quotes(cells: Sequence[str]) -> bool:
    return cells[-1].endswith("\n")
