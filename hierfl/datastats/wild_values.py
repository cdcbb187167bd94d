"""Finds the few readings that are far from all others, such as spikes and fault codes."""

from __future__ import annotations

from itertools import product

import numpy as np

from hierfl.datastats.glitches import MAX_GLITCH_SHARE
from hierfl.numerics.buffers import Array

TAIL_SHARE = 0.02
"""A column's usual range leaves out this share of its values at each end."""

WILD_DISTANCE = 3.0
"""How many widths of the usual range a wild value is outside it; 14 deviations from the mean."""

MAX_ISOLATED_VALUES = 3
MIN_DENSE_VALUES = 20


def find_wild_samples(samples: Array) -> Array:
    """Return which samples, [n, f] or [n, steps, f], have a wild value, bool [n].

    A column that is nearly constant, such as a rare category, has no wild values. If half of the
    samples have a wild value, such values are normal, and no sample is marked.
    """
    rows = samples.reshape(-1, samples.shape[-1])
    low = np.quantile(rows, TAIL_SHARE, axis=0, method="higher")
    high = np.quantile(rows, 1 - TAIL_SHARE, axis=0, method="lower")
    margin = np.where(high > low, WILD_DISTANCE * (high - low), np.inf)
    is_far = (samples < low - margin) | (samples > high + margin)
    is_wild = is_far.reshape(len(samples), -1).any(1)
    return np.asarray(is_wild & (is_wild.mean() < 0.5) & (len(rows) >= MIN_DENSE_VALUES))


def find_stretched_columns(rows: Array) -> Array:
    """Return the columns of rows [n, f] whose deviation a few far values set, bool [f].

    Such a column's deviation exceeds the range of its middle nine tenths; with normally distributed
    values, it is a third of that range. A column that is nearly constant is not marked.
    """
    low, high = np.quantile(rows, [MAX_GLITCH_SHARE, 1 - MAX_GLITCH_SHARE], axis=0)
    return np.asarray((high > low) & (rows.std(0) > high - low))


def split_off_isolated_values(column: Array) -> tuple[Array, Array]:
    """Return the distinct values that a wide gap parts from the others, and the others; sorted.

    Their frequency does not matter, since a broken sensor can repeat its code for days.

    >>> split_off_isolated_values(np.array([21, -127, 20, -127, 23]))[0].tolist()
    [-127.0]
    """
    values = np.unique(column[np.isfinite(column)]).astype(np.float64)
    cuts = product(range(MAX_ISOLATED_VALUES + 1), repeat=2)
    for below, above in sorted(cuts, key=sum, reverse=True):
        if len(values) <= 2 * (below + above):
            continue
        ends = np.concatenate([values[:below], values[len(values) - above :]])
        others = values[below : len(values) - above]
        low, high = others[[0, -1]]
        # A few values say little about the range that a reading can have.
        factor = 2 if len(others) >= MIN_DENSE_VALUES else 10
        gap = factor * max(high - low, -low / 4, high / 4)
        if (np.maximum(low - ends, ends - high) > gap).all():
            return ends, others
    return values[:0], values
