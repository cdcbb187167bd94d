"""Finds the glitches of a column: a few values that would set its scale, and explain nothing.

One reading of a million among readings near 7 makes the deviation so large that all others become
equal. The tail of incomes or of rain is long too, but it thins out gradually, whereas a gap parts a
glitch from the bulk. A rare event has a gap as well, but it shows in the targets.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from hierfl.numerics.buffers import Array

MIN_GAP = 3
MAX_GAP = 1000
"""A far value is this many times as far from the median as any value of the bulk.

`MIN_GAP` applies to many values without a tail, and `MAX_GAP` is enough in any column.
"""

AMPLE_VALUES = 100
"""With this many values, a bulk shows how far its column reaches."""

FEW_GLITCHES = 5
USUAL_GLITCH_SHARE = 0.02
MAX_GLITCH_SHARE = 0.05
"""More far values are a state of the machine. Above the usual share, they need `MAX_GAP`."""

HARMLESS_VARIANCE = 0.1
"""Far values that add at most this share to the bulk's variance leave the scale intact."""

MAX_SHARED_GAP = 10_000
"""Beyond this gap, far inputs with far targets are a garbled row, and no event."""

UNUSUAL_SHARE = 0.01
"""The share of a column's values that is unusual, at each end."""

MAX_CHANCE = 0.001
"""Far values belong to a class if chance puts them all into it less often than this."""

MAX_CLASSES = 32
"""A column with more different values has readings."""


@dataclass(frozen=True)
class ColumnBulk:
    """The lowest value, the median and the highest value of a column without its far values."""

    low: float
    median: float
    high: float

    def find_outside(self, values: Array) -> Array:
        """Return which values are outside the bulk, as bool of their shape; NaN is not."""
        return np.asarray((values < self.low) | (values > self.high))


def find_bulk(column: Array, witnesses: Array) -> ColumnBulk | None:
    """Return the bulk of a column that has glitches; None if it has none.

    Args:
        column: the values in the order of their rows, [n]; NaN is a missing value.
        witnesses: the columns in which a real event would show, [n, w]: the targets for an input,
            and the inputs for a target. With [m, w], each row stands for a series of n / m values.

    >>> find_bulk(np.array([*range(101), 1e6]), np.zeros((102, 0)))
    ColumnBulk(low=0.0, median=50.0, high=100.0)
    """
    column = column.astype(np.float64)
    count = witnesses.shape[1]
    for bulk, gap in _iter_bulks(column[np.isfinite(column)]):
        is_far = bulk.find_outside(column)
        by_value = (witness.repeat(len(column) // len(witness)) for witness in witnesses.T)
        if not any(_shows_event(witness, column, is_far, gap, count) for witness in by_value):
            return bulk
    return None


def _iter_bulks(values: Array) -> Iterator[tuple[ColumnBulk, float]]:
    """Yield each bulk that a wide gap parts from a few values, with the gap; the smallest first."""
    count = len(values)
    most = min(max(FEW_GLITCHES, int(MAX_GLITCH_SHARE * count)), count // 4)
    if not most:
        return
    values = np.sort(values)
    median = float(values[(count - 1) // 2])
    least_reach = max(median - values[most], values[-most - 1] - median)
    if max(median - values[0], values[-1] - median) <= MIN_GAP * least_reach:
        return  # most columns end here, which saves time
    # The zeros of a column of rare events say nothing about the size of an event.
    distances = np.sort(np.abs(values[values != median] - median))
    # A constant has no spread, so its own size is the measure; 0 has no size.
    if len(distances) <= most and distances[0] > MAX_GAP * abs(median) > 0:
        yield ColumnBulk(median, median, median), float(distances[0] / abs(median))
    cuts = np.flatnonzero(distances[1:] > MIN_GAP * distances[:-1]) + 1
    for cut in cuts[cuts >= len(distances) - most].tolist():
        near, far = distances[:cut], distances[cut:]
        kept = values[np.abs(values - median) <= near[-1]]
        tail = max(near[-1] / np.median(near) / 2, 1)  # 1 for evenly spread values
        evidence = min(len(near), len(np.unique(kept)) ** 2)
        needed = min(tail * max(MIN_GAP, (AMPLE_VALUES / evidence) ** 2), MAX_GAP)
        if len(far) > max(FEW_GLITCHES, USUAL_GLITCH_SHARE * count):
            needed = MAX_GAP
        gap = float(far[0] / near[-1])
        if gap > needed and np.square(far).sum() > HARMLESS_VARIANCE * np.square(near).sum():
            yield ColumnBulk(float(kept.min()), median, float(kept.max())), gap


def _shows_event(witness: Array, column: Array, is_far: Array, gap: float, count: int) -> bool:
    """Return whether one of `count` other columns is unusual in the rows of the far values."""
    witness = witness.astype(np.float64)
    seen = witness[is_far]
    others = witness[~is_far & np.isfinite(witness)]
    if len(seen) < 2 or not len(others):  # a model learns nothing from one row
        return False
    # The more columns there are, the sooner one of them is unusual in two rows by chance.
    share = UNUSUAL_SHARE / count**0.5
    low, high = np.quantile(others, [share, 1 - share])
    is_unusual = (seen < low) | (seen > high)
    known, frequencies = np.unique(others, return_counts=True)
    has_classes = len(known) <= MAX_CLASSES
    if has_classes:  # a rare class can have any number
        is_unusual |= np.isfinite(seen) & ~np.isin(seen, known[frequencies > share * len(others)])
    # A logger that fails can write the same number into all columns, or garbage into each.
    is_garbled = seen == column[is_far]
    if gap > MAX_SHARED_GAP and (own := next(_iter_bulks(witness[np.isfinite(witness)]), None)):
        is_garbled |= own[0].find_outside(seen)
    if np.mean(is_unusual & ~is_garbled) > 0.5:
        return True
    classes, counts = np.unique(seen[~is_garbled & np.isfinite(seen)], return_counts=True)
    if counts.max(initial=0) < 0.9 * len(seen):
        return False
    # Neighbouring rows often share their class, so a burst counts once.
    bursts = np.count_nonzero(np.diff(np.flatnonzero(is_far), prepend=-2) > 1)
    if not has_classes:  # any reading is rare, so only its repetitions count, as of a time of day
        bursts -= 1
    frequency = max(np.mean(others == classes[counts.argmax()]), 1 / len(others))
    return bool(frequency**bursts < MAX_CHANCE / count)
