"""Tells measured values apart from the values that hierfl has repeated or filled in.

A model that is scored on copies of a sensor's last reading looks better than it is. So each cell
gets a `CellOrigin`, by which the reader leaves made-up targets and outages out of the metrics. A
silent sensor need not have failed: switches and setpoints report only when they change.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import numpy as np

from hierfl.numerics.buffers import Array

MIN_READINGS = 20
"""Fewer readings do not show how often a sensor usually reports."""

OUTAGE_FACTOR = 5
"""An outage lasts more than this many times as long as nine in ten of a sensor's pauses."""

MAX_STATES = 10
"""The largest number of different values of a switch or a setpoint."""

MAX_STATE_SHARE = 0.1
"""The largest share of a table's rows that have a setpoint which is only logged when it changes."""

MIN_RETURNS_PER_REPEAT = 10
"""How many returns to the last but one value, per repeat of the last value, mark a log of changes.

A noisy sensor does both equally often. A sensor that only logs changes never repeats its last
value.
"""


class CellOrigin(IntEnum):
    """Where the value in a cell of a table comes from."""

    MEASURED = 0
    """A reading; for a sensor that reports only changes, possibly an earlier reading."""
    FILLED = 1
    """Made up, between two readings that are not unusually far apart."""
    OUTAGE = 2
    """Made up, while the sensor was silent for unusually long."""
    STATE = 3
    """The value of a switch or a setpoint, whose silence does not show whether it works."""


def classify_held_cells(steps: Array, values: Array, rows: Array) -> Array:
    """Return the `CellOrigin` of a sensor's cell in each row of a long table's grid, uint8 [n].

    Args:
        steps: the times of the sensor's readings in steps of the grid, ascending, float64 [m].
        values: the texts of the readings, [m].
        rows: the times of the rows in steps, ascending, int64 [n].
    """
    is_distinct = np.diff(steps, append=np.inf) > 0  # exports that overlap have readings twice
    steps = steps[is_distinct]
    values = values[is_distinct]
    is_last_of_row = np.diff(np.floor(steps), append=np.inf) > 0
    if is_last_of_row.sum() < MIN_READINGS or _is_switch_or_setpoint(steps, values):
        return np.full(len(rows), CellOrigin.STATE, np.uint8)
    read_rows = np.floor(steps[is_last_of_row])
    repeats = values[1:] == values[:-1]
    returns = (values[2:] == values[:-2]).sum()
    logs_changes = returns >= MIN_RETURNS_PER_REPEAT * (repeats.sum() + 1)
    is_polled = _is_periodic(steps) and not logs_changes
    usual_origin = CellOrigin.FILLED if is_polled else CellOrigin.MEASURED
    pauses = np.full(len(read_rows), usual_origin, np.uint8)
    long_pauses = np.flatnonzero(_find_long_pauses(read_rows, rows[-1] + 1))
    is_rest = _find_rests(values[is_last_of_row][long_pauses], values[1:][repeats])
    pauses[long_pauses] = np.where(is_rest, CellOrigin.STATE, CellOrigin.OUTAGE)
    return _spread_over_rows(pauses, read_rows, rows)


def classify_filled_cells(rows: Array, series: Sequence[Array]) -> Array:
    """Return the `CellOrigin` that cells have once the missing ones are filled in, uint8 [n, f].

    Args:
        rows: the table, with NaN for missing values, [n, f].
        series: the row indices of each series.
    """
    is_missing = np.isnan(rows)
    origins = is_missing * np.uint8(CellOrigin.FILLED)
    for place in np.flatnonzero(is_missing.any(0)):
        for indices in series:
            read_rows = np.flatnonzero(~is_missing[indices, place])
            is_sparse = len(read_rows) < MAX_STATE_SHARE * len(indices)
            if is_sparse and _is_switch_or_setpoint(read_rows, rows[indices[read_rows], place]):
                origins[indices, place] = CellOrigin.STATE
            elif len(read_rows) >= MIN_READINGS:
                is_long = _find_long_pauses(read_rows, len(indices))
                pauses = np.where(is_long, CellOrigin.OUTAGE, CellOrigin.FILLED)
                origins[indices, place] = _spread_over_rows(
                    pauses, read_rows, np.arange(len(indices))
                )
    return np.asarray(origins)


def find_total_outages(origins: Array) -> Array:
    """Return in which rows of [n, f] all sensors but switches and setpoints are out, bool [n]."""
    is_out = origins == CellOrigin.OUTAGE
    return np.asarray(is_out.any(1) & (is_out | (origins == CellOrigin.STATE)).all(1))


def _is_switch_or_setpoint(steps: Array, values: Array) -> bool:
    """Return whether a sensor is constant, or has few values that no timer makes it repeat."""
    repeats = values[1:] == values[:-1]
    is_polled = 10 * repeats.sum() > len(repeats) and _is_periodic(steps)
    return bool(repeats.all()) or (not is_polled and len(np.unique(values)) <= MAX_STATES)


def _is_periodic(times: Array) -> bool:
    """Return whether half of the pauses between times are within a quarter of their median."""
    pauses = np.diff(times)
    usual = np.median(pauses)
    return bool((abs(pauses - usual) <= usual / 4).mean() >= 0.5)


def _find_long_pauses(read_rows: Array, end_row: int) -> Array:
    """Return whether the pause after each reading is long enough for an outage, bool [m]."""
    pauses = np.diff(read_rows, append=end_row)
    return np.asarray(pauses > OUTAGE_FACTOR * np.quantile(pauses, 0.9, method="lower"))


def _find_rests(held_values: Array, repeated_values: Array) -> Array:
    """Return which long pauses are at a sensor's value of rest, such as 0 W each night, bool [k].

    Most long pauses begin with that value, and the sensor never reports it twice in a row.
    """
    values, counts = np.unique(held_values, return_counts=True)
    for value in values[(counts > 1) & (2 * counts > len(held_values))]:
        if not (repeated_values == value).any():
            return np.asarray(held_values == value)
    return np.zeros(len(held_values), bool)


def _spread_over_rows(pauses: Array, read_rows: Array, rows: Array) -> Array:
    """Return each row's `CellOrigin`; `pauses` has the origin for the pause after each reading."""
    latest = np.searchsorted(read_rows, rows, side="right") - 1
    origins = pauses[latest]
    origins[(latest < 0) | (read_rows[latest] == rows)] = CellOrigin.MEASURED
    return np.asarray(origins)
