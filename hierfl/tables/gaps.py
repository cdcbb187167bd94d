"""Finds the rows that have been without readings for too long, for training and predicting."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hierfl.numerics.buffers import Array
from hierfl.tables.made_up import OUTAGE_FACTOR

USUAL_MAX_GAP = OUTAGE_FACTOR - 1
"""The `csv.max_gap` that `init` writes: the most rows that a sensor can miss without an outage."""

IN_LONG_GAP = -2
"""Stands for the predecessor of a row that gets no answer, because its sensors are silent."""


def find_long_silences(is_missing: Array, series: Sequence[Array], max_gap: int) -> Array:
    """Return the rows that lack readings, as do the `max_gap` rows before them; bool [n].

    Later rows have no say, so a growing file gets the same result as a complete one.

    Args:
        is_missing: whether each row lacks readings, bool [n].
        series: the row indices of each series.
        max_gap: the number of rows that are bridged.

    >>> find_long_silences(np.array([0, 1, 1, 0, 1], bool), [np.arange(5)], 1).tolist()
    [False, False, True, False, False]
    """
    is_silent = np.zeros_like(is_missing)
    for rows in series:
        places = np.arange(len(rows))
        last_read = np.maximum.accumulate(np.where(is_missing[rows], -1, places))
        is_silent[rows] = places - last_read > max_gap
    return is_silent
