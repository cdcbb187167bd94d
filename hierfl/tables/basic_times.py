"""Reads times under `csv.rules: basic`, which knows fewer ways to write a time than `times`.

Times decide the windows and the split, so a change here changes the samples of a run or a model.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress

import numpy as np
import numpy.typing as npt

from hierfl.tables.time_cells import (
    DATETIME_PATTERN,
    MONTH_ABBREVIATIONS,
    count_days_since_epoch,
    count_seconds_since_midnight,
)

_DAY_AND_MONTH_NAME_PATTERN = re.compile(
    rf"(\d{{1,2}})([- ])({'|'.join(MONTH_ABBREVIATIONS)})[a-z]*\2(?=\d)", re.IGNORECASE
)
"""The month in 05-Jan-2024, as MATLAB and Oracle write it."""

_COMPACT_DATE_PATTERN = re.compile(
    r"((?:19|20)\d\d)([01]\d)([0-3]\d)(?:[ T]?([0-2]\d)([0-5]\d)?([0-5]\d)?)?"
)
"""20240131 and 2024013123, as weather services write dates."""

_ISO_DATE_PATTERN = re.compile(r"\d{4}-\d\d(-\d\d([T ]\d\d:\d\d(:\d\d)?)?)?")

_DATE_FIELD_ORDERS = ((0, 1, 2), (2, 1, 0), (2, 0, 1))
"""Where year, month and day are: 2024-01-31, 31.01.2024 and 01/31/2024."""


def parse_basic_timestamps(cells: Sequence[str]) -> npt.NDArray[np.float64]:
    """Return seconds since 1970, without regard to zones or unset clocks; NaN for other cells."""
    if cells and _ISO_DATE_PATTERN.fullmatch(cells[0]) and len({*map(len, cells)}) == 1:
        with suppress(ValueError):
            return np.array(cells, "datetime64[s]").astype(np.float64)
    if cells and cells[0].startswith(("1", "2")):
        with suppress(ValueError):
            counts = np.array([cell or "nan" for cell in cells], np.float64)
            for unit in (1, 1e3, 1e6, 1e9):
                if not ((counts < 1e9 * unit) | (counts >= 1.9e9 * unit)).any():
                    return np.asarray(counts / unit)
    parts = np.array([*map(_parse_date_fields, cells)]).reshape(-1, 4)
    dates = parts[:, :3].astype(np.int64)
    clocks = parts[:, 3]
    # A first field above 31 can only be the year, whichever order is tried.
    orders = (np.where(dates[:, :1] > 31, dates, dates[:, order]) for order in _DATE_FIELD_ORDERS)
    candidates = [
        count_days_since_epoch(years + 2000 * (years < 100), months, days) * 86400 + clocks
        for years, months, days in (order.T for order in orders)
    ]
    return min(candidates, key=_rate_disorder)


def _rate_disorder(times: npt.NDArray[np.float64]) -> tuple[int, float]:
    """Return the number of invalid dates, and the total distance between consecutive valid ones."""
    is_invalid = np.isnan(times)
    return int(is_invalid.sum()), float(abs(np.diff(times[~is_invalid])).sum())


def _parse_date_fields(cell: str) -> tuple[float, ...]:
    """Return the three numbers of a date as they are written, and the seconds since midnight."""
    if digits := _COMPACT_DATE_PATTERN.fullmatch(cell):
        cell = "{}-{}-{} {}:{}:{}".format(*digits.groups("00"))
    elif named := _DAY_AND_MONTH_NAME_PATTERN.match(cell):
        cell = f"{named[1]}-{1 + MONTH_ABBREVIATIONS.index(named[3].lower())}-{cell[named.end() :]}"
    if (match := DATETIME_PATTERN.fullmatch(cell)) is None:
        return 0, 0, 0, 0
    first, _, second, third, hours, minutes, seconds, am_pm = match.groups("0")
    clock = count_seconds_since_midnight(hours, minutes, seconds, am_pm)
    return int(first), int(second), int(third), clock
