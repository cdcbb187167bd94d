"""Measures the time step of a table without dates, from a stopwatch or the time of day."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np

from hierfl.datastats.profile import measure_time_step
from hierfl.tables.time_cells import is_time_of_day
from hierfl.tables.time_columns import SampleCells
from hierfl.tables.times import parse_timestamps

_CLOCK_WORDS = frozenset({"t", "ts", "time", "timestamp", "elapsed", "uptime"})

_SECONDS_PER_UNIT = {
    **dict.fromkeys(("s", "sec", "secs", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "millis", "milliseconds"), 1e-3),
    **dict.fromkeys(("us", "µs", "micros", "microseconds"), 1e-6),
    **dict.fromkeys(("ns", "nanos", "nanoseconds"), 1e-9),
}

_SERIAL_DAY_PATTERN = re.compile(r"[345]\d{4}([.,]\d+)?")
"""A spreadsheet's number for a time from 1982 to 2064."""

MIN_RISING_SHARE = 0.9
"""The share of rows in which a clock does not go back; it may restart with each recording."""


def measure_elapsed_step(names: Sequence[str], sample: SampleCells) -> float | None:
    """Return the seconds between a table's first rows; None if no column shows this step.

    A rising column shows the step if the column has times of day, or a name such as `time_ms` or
    `Time (s)`. Without a unit in the name, fractions are seconds, and whole numbers tell nothing.
    Nor do numbers that can be the serial days of a spreadsheet.

    >>> measure_elapsed_step(["time_ms"], [["0", "20", "40", "60"]])
    0.02
    >>> measure_elapsed_step(["t"], [["0", "0,5", "1", "1,5"]])
    0.5
    >>> measure_elapsed_step(["at"], [["10:00", "10:05", "10:10", "10:15"]])
    300.0
    >>> measure_elapsed_step(["time"], [["0", "20", "40", "60"]]) is None
    True
    """
    for name, cells in zip(names, sample, strict=True):
        times = _parse_clock(name, cells) if len(cells) > 1 else None
        if times is not None and np.mean(np.diff(times) >= 0) >= MIN_RISING_SHARE:
            return measure_time_step(times)
    return None


def _parse_clock(name: str, cells: Sequence[str]) -> np.ndarray | None:
    """Return a column's cells in seconds, [n]; None if it is no clock of a known unit."""
    if is_time_of_day(cells[0]):
        return parse_timestamps([f"2020-01-15 {cell}" for cell in cells])  # any day will do
    words = re.findall(r"[^\W_]+", name.lower())
    units = [word for word in words if word not in _CLOCK_WORDS]
    if not words or len(units) > 1 or not _SECONDS_PER_UNIT.keys() >= {*units}:
        return None
    try:
        values = np.array([cell.replace(",", ".") or "nan" for cell in cells], np.float64)
    except ValueError:
        return None
    if units:
        return values * _SECONDS_PER_UNIT[units[0]]
    if all(map(_SERIAL_DAY_PATTERN.fullmatch, filter(None, cells))):
        return None
    return values if (values > np.floor(values)).any() else None
