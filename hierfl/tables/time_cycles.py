"""Makes inputs of the time of day, of the week and of the year, for the key `csv.cycles`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from hierfl.datastats.name_matching import CYCLE_PREFIX
from hierfl.numerics.buffers import Array
from hierfl.tables.columns import TableColumns
from hierfl.tables.time_cells import find_zone
from hierfl.tables.times import parse_unix_times
from hierfl.units import DAY_S

CYCLE_SECONDS = {"day": DAY_S, "week": 7 * DAY_S, "year": 365.2425 * DAY_S}

_HARMONICS = (1, 2)
"""The second harmonic lets a linear layer learn two peaks, such as the rush hours."""


def append_cycles(
    columns: TableColumns, rows: Array, times: Array, cycles: Sequence[str]
) -> tuple[TableColumns, Array]:
    """Return columns and rows [n, f] with the sines and cosines of each cycle.

    Args:
        columns: the columns of `rows`.
        rows: the encoded cells.
        times: the time of each row in seconds since 1970, [n]. For NaN, the new inputs are 0.
        cycles: keys of `CYCLE_SECONDS`.

    >>> six = np.array([6 * 3600.0])
    >>> columns, rows = append_cycles(TableColumns([], {}), np.zeros((1, 0)), six, ["day"])
    >>> columns.names[0], rows.round().tolist()
    ('<cycle>sin(day/1)', [[1.0, 0.0, 0.0, -1.0]])
    """
    names = [*columns.names]
    parts = [rows]
    for cycle in cycles:
        angles = 2 * np.pi * (times / CYCLE_SECONDS[cycle] % 1)
        for harmonic in _HARMONICS:
            for wave in (np.sin, np.cos):
                names.append(f"{CYCLE_PREFIX}{wave.__name__}({cycle}/{harmonic})")
                # Unrounded, the sine of each noon would be noise, which standardizing amplifies.
                parts.append(np.nan_to_num(wave(harmonic * angles)).round(6).astype(rows.dtype))
    return TableColumns(names, columns.encoders), np.column_stack(parts)


def convert_to_clock(
    cells: Sequence[str], times: Array, clock: str | None, warn: Callable[[str], None]
) -> Array:
    """Return times on the clock that cycles follow, in seconds, [n].

    Args:
        cells: the times as they are written.
        times: the result of `parse_timestamps` for `cells`.
        clock: the value of `csv.clock`.
        warn: is called with a message if the cells may be from another clock.
    """
    if clock == "utc":
        return times
    offsets = np.array([find_zone(cell)[1] for cell in cells])
    if clock is None:
        if offsets.any():
            warn(
                "its times have an offset, so the model gets the time of day in UTC: for the local "
                "one, train with data.dataset.csv.clock: local"
            )
        return times
    if are_in_utc(cells):
        warn(
            "its times are in UTC, but the model follows the local clock: if that differs, give "
            "local times"
        )
    return np.asarray(times + offsets)


def are_in_utc(cells: Sequence[str]) -> bool:
    """Return whether cells are Unix times, or all state an offset of zero."""
    zones = map(find_zone, filter(None, cells))
    are_zero = any(cells) and all(zone and not offset_s for zone, offset_s in zones)
    return are_zero or bool(np.isfinite(parse_unix_times(cells)).any())


def count_months(step_s: float) -> int:
    """Return how many calendar months a usual time step is; 0 if it is no whole number of them.

    >>> [count_months(days * DAY_S) for days in (1, 28, 31, 91, 365)]
    [0, 0, 1, 3, 12]
    """
    month_s = CYCLE_SECONDS["year"] / 12
    months = round(step_s / month_s)
    return months if abs(step_s - months * month_s) < 2 * DAY_S else 0
