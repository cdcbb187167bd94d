"""Remembers the file, series and time of each row of a table, for `data.validation`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.errors import DataError
from hierfl.numerics.buffers import Array
from hierfl.tables.columns import CategoryEncoder
from hierfl.tables.times import parse_timestamps

_SEPARATOR = "\0"


class _RowBlock(NamedTuple):
    file: Path
    rows: int
    timestamps: str  # joined, since a list of strings takes four times the memory
    series: Array


class RowOrigins:
    """The file, series and time of the n rows that became samples.

    Attributes:
        kept: selects the samples among the rows that were read: indices [n], or a mask.
    """

    def __init__(self, settings: Csv) -> None:
        self._settings = settings
        self._blocks: list[_RowBlock] = []
        self._encoder = CategoryEncoder()
        self.kept: Array | slice = slice(None)

    def add_rows(self, file: Path, timestamps: Sequence[str], series: Sequence[str]) -> None:
        """Append rows of a file, given each one's time and series name as text, or ""."""
        codes = np.array([self._encoder[name] for name in series] if any(series) else [np.nan])
        text = ""
        if any(timestamps):
            text = _SEPARATOR.join(cell.replace(_SEPARATOR, "") for cell in timestamps)
        numbers = np.nan_to_num(codes, nan=-1).astype(np.int32)
        self._blocks.append(_RowBlock(file, len(series), text, numbers))

    def forget_file(self, file: Path) -> None:
        """Remove the rows of the last file, which has proved unreadable."""
        while self._blocks and self._blocks[-1].file == file:
            self._blocks.pop()

    def list_files(self) -> tuple[list[Path], Array]:
        """Return the files, and the position of each sample's file among them, [n]."""
        files: dict[Path, int] = {}
        numbers = [files.setdefault(block.file, len(files)) for block in self._blocks]
        return [*files], np.repeat(numbers, [block.rows for block in self._blocks])[self.kept]

    def list_series(self) -> tuple[list[str], Array]:
        """Return the names of the series, and each sample's name as an index, [n]."""
        numbers = [np.broadcast_to(block.series, block.rows) for block in self._blocks]
        return ["", *self._encoder.names], np.concatenate(numbers)[self.kept] + 1

    def parse_times(self) -> Array | None:
        """Return each sample's time in seconds or NaN, [n]; None if the rows have no times."""
        if not any(block.timestamps for block in self._blocks):
            return None
        cells: list[str] = []
        for block in self._blocks:
            cells += block.timestamps.split(_SEPARATOR) if block.timestamps else [""] * block.rows
        try:
            times = parse_timestamps(cells, self._settings)[self.kept]
        except DataError:  # single rows can be learnt without their times
            return None
        return times if np.isfinite(times).any() else None
