"""Recognizes the rows of a table that add up other rows, as spreadsheets have them.

A row is judged by the rows above it, so the same rule serves whole files, growing files and pipes.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hierfl.numerics.buffers import Array

MAX_CHANCE = 5e-3
"""The chance of a match must be below this, divided by the number of rows above it.

The limit for sums is divided by that number once more, since they need not match to the last digit.
"""

ROUNDING_SHARE = 1e-2
"""The share by which a total may at most miss the sum of cells that were rounded."""

EXACT_SHARE = 1e-6

STALE_SHARE = 0.1
"""A total that is out of date misses the sum by this share, or by one reading."""

MIN_DOUBTFUL_TERMS = 10
"""A number is often near the sum of fewer numbers, so hierfl does not ask about it."""

MEAN_DEVIATIONS = 0.05
"""A row of means may miss them by so many standard deviations of their columns."""

COMMON_SHARE = 0.03
"""A number that this share of the readings has is no sign of a mean."""

SEARCHED_ROWS = 512
"""The search begins anew below each total, so it covers only so many rows at once."""

RECENT_ROWS = 256
"""So many rows above a match show how easily their columns produce it by chance."""


class _ColumnSums(NamedTuple):
    """Of each column: sum, sum of squares, count, count without 0, sum of codes, largest size."""

    sums: Array
    squares: Array
    counts: Array
    terms: Array
    codes: Array
    peaks: Array

    def accumulate(self, rows: Array, codes: Array) -> _ColumnSums:
        """Return the values above each of some further rows [n, f] and below all, [n + 1, f]."""
        is_known = np.isfinite(rows)
        values = np.where(is_known, rows, 0)
        added = zip(self[:-1], (values, values**2, is_known, values != 0, codes), strict=True)
        peaks = np.maximum.accumulate(np.vstack([self.peaks, abs(values)]))
        return _ColumnSums._make([*(np.vstack(pair).cumsum(0) for pair in added), peaks])

    def select(self, rows: int | slice) -> _ColumnSums:
        """Return the values above one or several of the rows that were accumulated."""
        return _ColumnSums(*(values[rows] for values in self))

    def measure_misses(self, rows: Array) -> Array:
        """Return how far numbers are from the sums, in which a spreadsheet includes the codes."""
        return np.asarray(np.minimum(abs(rows - self.sums), abs(rows - self.sums - self.codes)))


class TotalRowFinder:
    """Finds the totals and subtotals among the rows of one file, which arrive in blocks.

    A row is a total if its numbers are the sums or means of the rows above it, or of those since
    the last total, and chance cannot explain that. The words of a row play no part.

    Args:
        width: the number f of numeric columns.
    """

    def __init__(self, width: int) -> None:
        self._no_rows = _ColumnSums(*np.zeros((6, width)))
        # The sums of all readings, and, once there is a total, of those since the last total.
        self._groups = [self._no_rows]
        self._recent = np.zeros((0, width))
        self._first_row: tuple[int, Array] | None = None
        self._peaks_below_first_row = np.zeros(width)
        self._last_row: tuple[int, Array, list[_ColumnSums]] | None = None

    def find_totals(self, rows: Array, lines: Array, codes: Array | float = 0) -> Array:
        """Return which of the next rows are totals, bool [n].

        Args:
            rows: the numbers, with NaN for missing ones, float64 [n, f].
            lines: the line number of each row, [n].
            codes: the numbers, such as -999, that the missing cells had, and elsewhere 0, [n, f].
        """
        is_total = np.zeros(len(rows), bool)
        if not rows.size:
            return is_total
        later_rows = rows
        if self._first_row is None:
            self._first_row = int(lines[0]), rows[0].copy()
            later_rows = rows[1:]
        peaks = np.fmax.reduce(abs(later_rows), initial=0)
        self._peaks_below_first_row = np.fmax(self._peaks_below_first_row, peaks)
        cell_codes = np.broadcast_to(codes, rows.shape)
        start = 0
        with np.errstate(all="ignore"):  # the reader refuses numbers that overflow
            while start < len(rows):
                part = slice(start, start + SEARCHED_ROWS)
                start += self._add_readings(rows[part], lines[part], cell_codes[part])
                if start < min(part.stop, len(rows)):
                    is_total[start] = True
                    start += 1
        return is_total

    def find_doubtful_cell(self) -> tuple[int, int] | None:
        """Return line and column of a number that may be a total, in the first or the last row."""
        doubts = []
        if self._last_row is not None:
            line, row, groups = self._last_row
            doubts += [(line, _find_doubtful_sums(row, above)) for above in groups]
        if self._first_row is not None:
            line, row = self._first_row
            readings = self._groups[0]
            with np.errstate(all="ignore"):
                is_sum = readings.measure_misses(2 * row) <= EXACT_SHARE * abs(row)
            is_sum &= abs(row) > 2 * self._peaks_below_first_row
            is_sum &= readings.terms > MIN_DOUBTFUL_TERMS
            doubts.append((line, is_sum & _holds_for_most(is_sum, row)))
        return next(((line, int(cells.argmax())) for line, cells in doubts if cells.any()), None)

    def _add_readings(self, rows: Array, lines: Array, codes: Array) -> int:
        """Take note of the rows [n, f] above the first total among them; return their number."""
        groups = [group.accumulate(rows, codes) for group in self._groups]
        history = np.vstack([self._recent, rows])
        count = min(_find_first_total(history, group.select(slice(-1))) for group in groups)
        self._recent = history[: len(self._recent) + count][-RECENT_ROWS:]
        self._groups = [group.select(count) for group in groups]
        if count < len(rows):
            self._groups[1:] = [self._no_rows]
            self._last_row = None
        else:
            self._last_row = int(lines[-1]), history[-1], [group.select(-2) for group in groups]
        return count


def _find_first_total(history: Array, above: _ColumnSums) -> int:
    """Return the index of the first total among the last n rows of `history`; n if there is none.

    Args:
        history: the recent readings, and then the rows that are judged, [m + n, f].
        above: the sums above each of the rows that are judged, [n, f].
    """
    first = len(history) - len(above.sums)
    rows = history[first:]
    counts = above.counts.max(1)
    limits = MAX_CHANCE / counts
    means = above.sums / above.counts
    deviations = np.sqrt((above.squares / above.counts - means**2).clip(0))
    offsets = abs(rows - means)
    is_mean = offsets <= MEAN_DEVIATIONS * deviations + EXACT_SHARE * abs(means)
    is_sum = above.measure_misses(rows) <= ROUNDING_SHARE * abs(rows)
    has_sums = _holds_for_most(is_sum | is_mean | (offsets <= ROUNDING_SHARE * abs(means)), rows)
    has_sums &= (is_sum & (above.terms > 1) & (rows != 0)).any(1)
    # Many rows are near the means, so a rough chance spares most of them the slower estimate.
    is_telling = is_mean & (above.counts > 4) & (rows != np.roll(history, 1, 0)[first:])
    has_means = (is_mean | np.isnan(rows)).all(1) & is_telling.any(1)
    has_means &= np.fmin(offsets / deviations, 1).prod(1, where=is_telling) < limits
    for at in np.flatnonzero(has_sums | has_means).tolist():
        row = rows[at]
        recent = history[: first + at][-RECENT_ROWS:]
        if (recent == row).all(1).any():  # a series that repeats itself meets its mean often
            continue
        chance = 1.0
        if has_sums[at]:
            chance = _estimate_chance_of_sums(row, above.select(at), recent) * counts[at]
        if has_means[at] and chance >= limits[at]:
            used = np.flatnonzero(is_telling[at])[:8]  # more columns only cost time
            chance = _estimate_chance_of_means(row[used], means[at, used], recent[:, used])
        if chance < limits[at]:
            return at
    return len(rows)


def _estimate_chance_of_sums(row: Array, above: _ColumnSums, recent: Array) -> float:
    """Return the chance that readings [f] are as near the sums, given the `recent` ones [m, f]."""
    sizes = abs(row)
    steps = _find_steps(np.vstack([recent, row]))
    misses = above.measure_misses(row)
    rounding = np.clip(
        steps * above.terms**0.5, ROUNDING_SHARE / 10 * sizes, ROUNDING_SHARE * sizes
    )
    is_sum = (misses <= rounding) & (above.terms > 1) & (row != 0)
    # A series that doubles keeps meeting its sum, and a meter that starts at 0 meets it once.
    is_sum &= abs(sizes / 2 - above.peaks) > ROUNDING_SHARE * sizes
    is_sum &= ~(abs(2 * recent[-1] - recent[-2] - row) < 3 * ROUNDING_SHARE * sizes)
    widths = np.maximum(2 * misses, steps)
    heights = sizes / above.peaks
    # The more readings there are, the rarer is one that is far above all of them.
    rarities = heights.clip(1) ** -(above.terms / 2).clip(2, 4)
    chances = widths / np.maximum(sizes, above.peaks) * rarities
    chances = np.maximum(chances, _measure_shares(row, widths, recent))
    # Columns can depend on each other: proportional ones count once, and only three count at all.
    order = np.flatnonzero(is_sum)[heights[is_sum].argsort()]
    is_distinct = np.diff(np.log(heights[order]), prepend=-np.inf) > ROUNDING_SHARE / 2
    return float(np.sort(chances[order[is_distinct]].clip(max=1))[:3].prod())


def _estimate_chance_of_means(row: Array, means: Array, recent: Array) -> float:
    """Return the chance that readings [f] are as near the means, given the `recent` ones [m, f]."""
    # A mean is right to its last digit, which can be finer or coarser than that of the readings.
    digits = 10.0 ** -np.arange(16)[:, None]
    is_whole = abs(row - np.rint(row / digits) * digits) <= 1e-14 * abs(row)
    last_digits = np.where(is_whole, digits, 0).max(0)
    if (abs(row - means) > last_digits + EXACT_SHARE * abs(means)).any():
        return 1.0
    widths = np.maximum(last_digits, 2 * abs(row - means))
    widths = np.maximum(widths, _find_steps(np.vstack([recent, row])))
    # A column counts only with the part of its spread that the columns before it do not explain.
    directions, factors = np.linalg.qr(np.nan_to_num(recent - means, posinf=0, neginf=0))
    spreads = 3 * np.median(abs(directions * factors.diagonal()), 0)
    used = slice(len(spreads))
    shares = _measure_shares(row, widths, recent)[used]
    chances = np.fmin(np.maximum(widths[used] / spreads, shares), 1)
    # A signal that rests has its most common values in all columns at once.
    return float(chances.prod(where=shares < COMMON_SHARE))


def _find_steps(rows: Array) -> Array:
    """Return the step of which all numbers in each column of rows [n, f] are multiples, [f]."""
    values = np.nan_to_num(rows, posinf=0, neginf=0)
    units = 10 ** (np.floor(np.log10(abs(values).max(0).clip(1e-30))) - 12)
    return np.asarray(np.gcd.reduce(np.rint(values / units).astype(np.int64)) * units)


def _measure_shares(row: Array, widths: Array, recent: Array) -> Array:
    """Return the share of the `recent` rows [m, f] that have each number of a row [f]."""
    return np.asarray((abs(recent - row) <= widths / 2 + EXACT_SHARE * abs(row)).mean(0))


def _find_doubtful_sums(row: Array, above: _ColumnSums) -> Array:
    """Return which numbers of a last row [f] are a single sum, or sums that are out of date."""
    sizes = abs(row)
    with np.errstate(all="ignore"):
        misses = above.measure_misses(row)
    is_far = np.isfinite(row) & (sizes > 2 * above.peaks) & (above.terms >= MIN_DOUBTFUL_TERMS)
    is_doubtful = is_far & (misses <= EXACT_SHARE * sizes)
    is_near = misses <= above.peaks * (1 + EXACT_SHARE)
    is_stale = is_near | (misses <= STALE_SHARE * abs(above.sums))
    is_stale &= is_far & (sizes > 4 * above.peaks)
    # A single high number is more often an outlier, unless it is very near the sum.
    is_single = is_near & (above.terms >= 2 * MIN_DOUBTFUL_TERMS)
    if _holds_for_most(is_stale, row) and (is_stale.sum() > 1 or is_single.any()):
        is_doubtful |= is_stale
    return np.asarray(is_doubtful)


def _holds_for_most(is_match: Array, rows: Array) -> Array:
    return np.asarray(2 * is_match.sum(-1) > np.isfinite(rows).sum(-1))
