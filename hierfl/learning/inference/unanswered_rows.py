"""Counts the rows for which `hierfl predict` has no answer, by reason."""

from __future__ import annotations

from collections import Counter

import numpy as np

from hierfl.numerics.buffers import Array
from hierfl.tables.columns import TableColumns
from hierfl.tables.gaps import IN_LONG_GAP
from hierfl.units import format_count, join_names


class UnansweredRows:
    """Counts the rows that `BasePredictor.score_rows` leaves empty.

    Args:
        columns: the model's columns.
        window: the number of rows in one input of the model.
        allows_nan: whether the model gets the mean for a missing number.

    Attributes:
        count: the number of rows without an answer so far.
    """

    def __init__(self, columns: TableColumns, window: int, allows_nan: bool = False) -> None:
        self._allows_nan = allows_nan
        self.set_columns(columns)
        self._window = window
        self._total = 0
        self._incomplete = 0
        self._too_early = 0
        self._silent = 0
        self._missing_cells = Counter[str]()
        self.count = 0

    def set_columns(self, columns: TableColumns) -> None:
        """Set the columns of the rows that are added from now on."""
        self._names = columns.names
        # A missing word is an input like any other.
        self._is_number = np.array([at not in columns.encoders for at in range(len(columns.names))])

    def add_rows(self, rows: Array, chosen: Array, previous_rows: Array) -> None:
        """Count some rows, given the arguments of `BasePredictor.score_rows`."""
        self._total += len(chosen)
        if len(previous_rows):
            is_silent = previous_rows[chosen] == IN_LONG_GAP
            self._silent += int(is_silent.sum())
            self.count += int(is_silent.sum())
            chosen = chosen[~is_silent]
        missing = self._find_unusable_cells(rows[chosen])
        is_incomplete = missing.any(1)
        is_unanswered = is_incomplete.copy()
        earlier = chosen
        for _ in range(self._window - 1):
            earlier = np.where(earlier < 0, -1, previous_rows[earlier])
            is_unanswered |= (earlier < 0) | self._find_unusable_cells(rows[earlier]).any(1)
        self._missing_cells += Counter(dict(zip(self._names, missing.sum(0).tolist(), strict=True)))
        self._incomplete += int(is_incomplete.sum())
        self._too_early += int(((earlier < 0) & ~is_incomplete).sum())
        self.count += int(is_unanswered.sum())

    def _find_unusable_cells(self, rows: Array) -> Array:
        is_unusable = np.isinf(rows) if self._allows_nan else ~np.isfinite(rows)
        return np.asarray(is_unusable & self._is_number)

    def describe(self) -> str:
        """Return a sentence with the counts."""
        names = join_names([name for name, _ in self._missing_cells.most_common()], 3)
        window = f"window of {self._window} rows"
        after_incomplete = self.count - self._incomplete - self._too_early - self._silent
        reasons = (
            (self._silent, "in an outage of all inputs"),
            (self._incomplete, f"with a missing value in {names}"),
            (after_incomplete, f"with a missing value earlier in the {window}"),
            (self._too_early, f"too soon after the start of a series or a gap for a {window}"),
        )
        listed = "; ".join(f"{count:,} {reason}" for count, reason in reasons if count)
        return f"no answer for {self.count:,} of {format_count(self._total, 'row')}: {listed}"
