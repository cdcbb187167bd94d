"""Chooses the blocks of a board's rows that are held out.

Neighbouring rows resemble each other, so single held-out rows would give an optimistic score. The
rows are therefore divided into periods, and a block in the middle of each period is held out, as in
`hierfl.learning.splitting.groups`. A row's side (training or held out) depends only on the row's
number, which the row keeps when the board's log loses older rows.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from hierfl.config import Config
from hierfl.datastats.facts import Float64
from hierfl.protocol.group_kinds import GroupKind

FIRST_LOG_NUMBER = 1 << 28
"""The number of the first row that a board has recorded; the rows of its files begin with 0."""

MAX_RANGES = 128

FIRST_PERIOD_ROWS = 192

WINDOWS_PER_PERIOD = 20
"""The length of the first period, in windows; two windows are lost beside the period's block."""

BLOCKS_PER_LENGTH_WITH_WINDOWS = 4
"""Periods double only after so many blocks, since long blocks would miss or swallow a class."""

MAX_GAP_SHARE = 0.15
"""The share of the training rows that the gaps beside the blocks may take."""

SIMILAR_CORRELATION = 0.5
UNRELATED_CORRELATION = 0.3
"""Consecutive rows resemble each other if their correlation is above `SIMILAR_CORRELATION`. The gap
beside a block reaches to the distance at which the correlation falls to `UNRELATED_CORRELATION`."""


class RowRange(NamedTuple):
    """The samples whose numbers are from `first` to `end` - 1, and their side."""

    first: int
    end: int
    is_held_out: bool


@dataclass(frozen=True)
class RowNumbers:
    """Which rows a board has.

    Attributes:
        table_rows: the number of rows in the board's files, which lose no rows.
        log_first: the number of rows that the board's log has lost.
        log_end: the number of rows that the board has ever recorded.
        log_capacity: the number of rows that the board's log can hold.
    """

    table_rows: int
    log_first: int = 0
    log_end: int = 0
    log_capacity: int = 0


@dataclass(frozen=True)
class BlockSplit:
    """How a board's samples are divided.

    Attributes:
        ranges: ascending; samples in none of them are in a gap, and are not used.
        kind: what is held out.
        is_gap_short: whether held-out rows still resemble the nearest training rows.
    """

    ranges: tuple[RowRange, ...]
    kind: GroupKind = "blocks"
    is_gap_short: bool = False


def estimate_gap(squares: Float64, changes: Float64) -> int:
    """Return the distance in samples beyond which two thirds of the inputs are unrelated.

    The correlation at distance k is taken to be r^k, where r is the correlation of consecutive
    samples.

    Args:
        squares: each input's sum of squared deviations from its mean, [f].
        changes: each input's sum of squared differences between consecutive samples, [f].
    """
    correlations = sorted(1 - changes[squares > 0] / (2 * squares[squares > 0]), reverse=True)
    if not correlations:
        return 0
    correlation = min(correlations[math.ceil(len(correlations) / 3) - 1], 1 - 1e-9)
    if correlation <= SIMILAR_CORRELATION:
        return 0
    return math.ceil(math.log(UNRELATED_CORRELATION) / math.log(correlation))


def choose_blocks(config: Config, rows: RowNumbers, gap: int) -> BlockSplit:
    """Divide a board's rows, with `gap` rows between the two sides where they can be spared."""
    share = config.data.validation
    if not share:
        return BlockSplit((RowRange(0, 2**32 - 1, False),))
    window = config.data.window or 1
    period = max(FIRST_PERIOD_ROWS, WINDOWS_PER_PERIOD * window)
    repeats = BLOCKS_PER_LENGTH_WITH_WINDOWS if window > 1 else 1
    is_short = 2 * rows.table_rows < period
    if is_short:
        count = rows.table_rows
        table = [_Period(0, count, count - round(share * count), count)]
    else:
        table = [*_list_periods(0, rows.table_rows, share, period, math.inf, repeats)]
    # A log must have rows of both sides, wherever it begins.
    period = max(2, min(period, rows.log_capacity // 2))
    longest = rows.log_capacity / (2 * repeats)
    log = [*_list_periods(rows.log_first, rows.log_end, share, period, longest, repeats)]
    ranges = [
        *_list_ranges(table, 0, gap, window),
        *_list_ranges(log, FIRST_LOG_NUMBER, gap, window),
    ]
    widest_gap = max(span.max_gap for span in (*table, *log))
    kind: GroupKind = "latest" if is_short and not log else "blocks"
    return BlockSplit(tuple(ranges), kind, gap > max(widest_gap, window - 1))


class _Period(NamedTuple):
    first: int
    end: int
    block_first: int
    block_end: int

    @property
    def max_gap(self) -> int:
        training_rows = self.end - self.first - (self.block_end - self.block_first)
        return int(MAX_GAP_SHARE * training_rows / 2)


def _list_periods(
    first: int, end: int, share: float, period: int, longest: float, repeats: int
) -> Iterator[_Period]:
    """Yield the periods with the rows from `first` to `end`; lengths double up to `longest`."""
    start = 0
    while start < end:
        if 2 * period > longest:
            start += max(0, first - start) // period * period
        elif start >= 2 * repeats * period:
            period *= 2
        length = math.ceil(share * period)
        block_first = start + (period - length) // 2
        if start + period > first:
            yield _Period(start, start + period, block_first, block_first + length)
        start += period


def _list_ranges(periods: list[_Period], offset: int, gap: int, window: int) -> Iterator[RowRange]:
    """Yield ranges in which no training window shares a row with a held-out one."""
    ranges: list[tuple[int, int, bool]] = []
    first = 0
    for period in periods:
        margin = 0  # the rows on each side of the block that are neither trained on nor held out
        if period.block_end > period.block_first:
            margin = max(window - 1, min(gap, period.max_gap))
        # Only the first training range starts with its period; the others follow a block's margin.
        earliest_row = 0 if ranges else period.first
        ranges.append((max(first, earliest_row), period.block_first - margin, False))
        ranges.append((period.block_first, period.block_end, True))
        first = period.block_end + margin
    if periods:
        ranges.append((first, periods[-1].end, False))
    for first, end, is_held_out in ranges:
        if first < end:
            yield RowRange(offset + first, offset + end, is_held_out)
