"""Recognizes the rows of a table that add up other rows, as spreadsheets have them.

A row is judged by the rows above it, so the same rule serves whole files, growing files and pipes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hierfl.numerics.buffers import Array

MIN_TERMS = 5
"""A number can equal the sum of fewer numbers by chance."""

MIN_TERMS_OF_SINGLE_SUM = 20
"""Without a label, the sum of a single column shows a total only if it has so many terms."""

ROUNDING_SHARE = 1e-3
"""The share by which a total may miss the sum of cells that were rounded."""

LABELLED_ROUNDING_SHARE = 1e-2
EXACT_SHARE = 1e-6

_SUM_WORDS = ("total", "totals", "totale", "totaal", "sum", "summe", "suma", "somme", "gesamt")
_MEAN_WORDS = ("mean", "average", "avg", "mittelwert", "durchschnitt", "moyenne", "promedio")
_LABEL_STEMS = ("tota", "sum", "somme", "gesamt", *_MEAN_WORDS)
_LABEL_PATTERN = re.compile(
    rf"\b(grand |sub-?)?(?P<sum>{'|'.join(_SUM_WORDS)})\b:?|\b({'|'.join(_MEAN_WORDS)})\b:?",
    re.IGNORECASE,
)


def is_total_label(cell: str) -> bool:
    """Return whether a cell has only a word like Total or Average.

    >>> [is_total_label(cell) for cell in ("Grand Total", "SUM:", "summer", "7")]
    [True, True, False, False]
    """
    return _LABEL_PATTERN.fullmatch(cell) is not None


class _ColumnSums(NamedTuple):
    """Of the readings in each column: sum, number, number other than 0, largest magnitude."""

    sums: Array
    counts: Array
    terms: Array
    peaks: Array

    def accumulate(self, rows: Array) -> _ColumnSums:
        """Return the values above each of some further rows [n, f] and below all, [n + 1, f]."""
        is_known = np.isfinite(rows)
        values = np.where(is_known, rows, 0)
        return _ColumnSums(
            np.vstack([self.sums, values]).cumsum(0),
            np.vstack([self.counts, is_known]).cumsum(0),
            np.vstack([self.terms, values != 0]).cumsum(0),
            np.maximum.accumulate(np.vstack([self.peaks, abs(values)])),
        )

    def add(self, rows: Array) -> _ColumnSums:
        """Return the values with some further rows [n, f]."""
        is_known = np.isfinite(rows)
        values = np.where(is_known, rows, 0)
        return _ColumnSums(
            self.sums + values.sum(0),
            self.counts + is_known.sum(0),
            self.terms + np.count_nonzero(values, 0),
            np.maximum(self.peaks, abs(values).max(0, initial=0)),
        )


class TotalRowFinder:
    """Finds the totals and subtotals among the rows of one file, which arrive in blocks.

    A row is a total if most of its numbers are the sums or means of the rows above it, and chance
    cannot explain that: the row has a label such as Total, or sums that are far above all readings.

    Args:
        width: the number f of numeric columns.
    """

    def __init__(self, width: int) -> None:
        self._readings = _ColumnSums(*np.zeros((4, width)))
        self._sums_at_last_total = np.zeros(width)
        self._first_row: tuple[int, Array] | None = None
        self._peaks_below_first_row = np.zeros(width)
        self._last_row_doubt: tuple[int, int] | None = None
        self._has_seen_mean_label = False

    def find_totals(self, rows: Array, lines: Array, text: Sequence[str], first: int) -> Array:
        """Return which of the next rows are totals, bool [n].

        Args:
            rows: the numbers, with NaN for missing ones, float64 [n, f].
            lines: the line number of each row, [n].
            text: consecutive lines of the file, which include these rows.
            first: the number of the first line of `text`.
        """
        is_total = np.zeros(len(rows), bool)
        if not rows.size:
            return is_total
        labels = np.zeros(len(rows), "U4")
        if any(map("".join(text).lower().__contains__, _LABEL_STEMS)):
            labels[:] = [self._read_label(text[line - first]) for line in lines.tolist()]
        later_rows = rows
        if self._first_row is None:
            self._first_row = int(lines[0]), rows[0].copy()
            later_rows = rows[1:]
        peaks = np.fmax.reduce(abs(later_rows), initial=0)
        self._peaks_below_first_row = np.fmax(self._peaks_below_first_row, peaks)
        self._last_row_doubt = None
        start = 0
        with np.errstate(all="ignore"):  # the reader refuses numbers that overflow
            while (
                found := self._find_next_total(rows[start:], lines[start:], labels[start:])
            ) >= 0:
                self._readings = self._readings.add(rows[start : start + found])
                self._sums_at_last_total = self._readings.sums
                is_total[start + found] = True
                start += found + 1
            self._readings = self._readings.add(rows[start:])
        return is_total

    def find_doubtful_cell(self) -> tuple[int, int] | None:
        """Return line and column of a number in the first or the last row that may be a total."""
        if self._last_row_doubt is not None or self._first_row is None:
            return self._last_row_doubt
        line, row = self._first_row
        with np.errstate(all="ignore"):
            is_sum = _are_close(row, self._readings.sums - row, EXACT_SHARE)
            is_sum &= abs(row) > 2 * self._peaks_below_first_row
        is_sum &= self._readings.terms > 2 * MIN_TERMS
        if 2 * is_sum.sum() > np.isfinite(row).sum():
            return line, int(is_sum.argmax())
        return None

    def _read_label(self, line: str) -> str:
        """Return "sum" or "mean" if a line has such a word, and otherwise ""."""
        label = _LABEL_PATTERN.search(line)
        if label is None:
            return ""
        if label["sum"]:
            return "sum"
        # Average is also a grade, and some of its many rows are close to the means.
        if self._has_seen_mean_label:
            return ""
        self._has_seen_mean_label = True
        return "mean"

    def _find_next_total(self, rows: Array, lines: Array, labels: Array) -> int:
        """Return the index of the first total among some rows, or -1; note a doubtful last row."""
        has_label = labels != ""
        if not (has_label.any() or (abs(rows) > 2 * self._readings.peaks).any()):
            return -1
        above = _ColumnSums(*(values[:-1] for values in self._readings.accumulate(rows)))
        is_far = (abs(rows) > 2 * above.peaks) & (above.terms >= MIN_TERMS)
        # Only these few rows are compared.
        chosen = np.flatnonzero(has_label | is_far.any(1))
        is_last = chosen == len(rows) - 1
        rows = rows[chosen]
        labels = labels[chosen]
        is_far = is_far[chosen]
        above = _ColumnSums(*(values[chosen] for values in above))

        def match_sums(share: float) -> Array:
            subtotals = above.sums - self._sums_at_last_total
            return _are_close(rows, above.sums, share) | _are_close(rows, subtotals, share)

        def holds_for_most(is_match: Array) -> Array:
            return np.asarray(2 * is_match.sum(1) > np.isfinite(rows).sum(1))

        is_mean = _are_close(rows, above.sums / above.counts, LABELLED_ROUNDING_SHARE)
        is_sum = match_sums(ROUNDING_SHARE)
        is_exact = match_sums(EXACT_SHARE) & is_far
        is_rough_sum = match_sums(LABELLED_ROUNDING_SHARE) & (above.terms > 1)
        has_evidence = (is_sum & is_far).sum(1) > 1
        has_evidence |= (is_exact & (above.terms >= MIN_TERMS_OF_SINGLE_SUM)).any(1)
        # In a tiny table of counts, a high row has the sums of two columns now and then.
        has_evidence &= ((is_sum & is_far & (above.terms >= 2 * MIN_TERMS)) | is_exact).any(1)
        is_total = has_evidence & holds_for_most(is_sum | is_mean)
        is_total |= (labels == "sum") & holds_for_most(is_rough_sum)
        is_total |= (labels == "sum") & (is_rough_sum & is_far).any(1)
        are_means = (is_mean & (above.counts > 2)).sum(1) == np.isfinite(rows).sum(1)
        is_total |= (labels == "mean") & are_means & is_mean.any(1)
        if is_total.any():
            return int(chosen[is_total.argmax()])
        if is_last.any():
            is_doubtful = is_exact[-1] & (above.terms[-1] >= 2 * MIN_TERMS)
            is_like_sum = (
                abs(rows[-1]) > abs(above.sums[-1]) / 2
            )  # rows were added or removed since
            is_doubtful |= is_far[-1] & is_like_sum & (labels[-1] == "sum")
            if is_doubtful.any():
                self._last_row_doubt = int(lines[-1]), int(is_doubtful.argmax())
        return -1


def _are_close(values: Array, expected: Array, share: float) -> Array:
    return np.asarray(np.isfinite(values) & (abs(values - expected) <= share * abs(expected)))
