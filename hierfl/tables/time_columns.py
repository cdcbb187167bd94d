"""Finds the column of a table's times, or the columns over which each time is spread."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from itertools import islice

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.tables.time_cells import is_date_or_time, is_time_of_day
from hierfl.tables.times import SecondsArray, parse_timestamps, parse_unix_times
from hierfl.units import DAY_S, HOUR_S

SampleCells = Sequence[Sequence[str]]
"""The cells of each column in the first rows of a table."""

_DATE_PART_NAMES = ("year|yr|yy|yyyy|jahr", "month|mon?|mm|monat", "day|dy|dd|tag")
_CLOCK_PART_NAMES = ("hour|hr|hh|stunde", "minute|min|mn|mm", "second|sec|ss|sekunde")

_TIME_NAME_PATTERN = re.compile(r"time|date|epoch|unix|zeit|^ts?$|_(ts|at)$", re.IGNORECASE)

_CLOCK_CELL_PATTERN = re.compile(r"[0-2]?\d([:.])[0-5]\d\1[0-5]\d(Z|[-+]\d\d:?\d\d)?")
"""Times of day that count only beside a date: 18.00.00, and those with a zone."""

_RECENT_RANGE_S = (1e9, 2**31)
"""From 2001 to 2038; other numbers are taken for Unix times only where the user names them."""


def find_time_columns(
    sample: SampleCells, names: Sequence[str] = (), settings: Csv | None = None
) -> list[int]:
    """Return the positions of the columns of a row's time, the largest unit first; [] if none.

    The date has one column, or columns named like `year`, `month` and `day`; the time of day can
    have further columns. `parse_timestamps` reads their cells, joined with spaces.

    Args:
        sample: the cells of each column in the first rows.
        names: the names of the columns; (): only the cells count.
        settings: the settings of the reader; None: the defaults.

    >>> find_time_columns([["5"], ["21.5"], ["1"], ["2024"]], ["Day", "heat", "Month", "Year"])
    [3, 2, 0]
    """
    settings = settings or Csv()
    if not names or settings.has_basic_rules:
        names = [""] * len(sample)
    columns = _find_date_column(sample, names, settings)
    dates = parse_time_columns(sample, columns, settings)
    if not np.isfinite(dates).any() and (parts := _find_date_parts(sample, names)):
        columns = parts
        dates = parse_time_columns(sample, columns, settings)
    known_dates = dates if settings.has_basic_rules else dates[np.isfinite(dates)]
    are_months = len(columns) == 2
    if are_months or not len(known_dates) or (known_dates % DAY_S != 0).any():
        return columns
    others = [position for position in range(len(sample)) if position not in columns]
    if settings.has_basic_rules:
        clocks = [
            [at]
            for at in others
            if _are_hours(sample[at], dates) or all(map(is_time_of_day, sample[at]))
        ]
        return [*columns, *next(iter(clocks), [])]
    parts = _find_named_parts(names, _CLOCK_PART_NAMES, columns)
    clocks = [
        *([at] for at in others if _are_times_of_day(sample[at])),
        *(parts[:count] for count in range(len(parts), 0, -1)),
        # A row number, too, rises by one in nearly each hour.
        *([at] for at in others if _are_hours(sample[at], dates) and len({*sample[at]}) <= 24),
    ]
    return max(
        [columns, *([*columns, *clock] for clock in clocks)], key=partial(_rate_columns, sample)
    )


def find_date_columns(sample: SampleCells, names: Sequence[str]) -> list[int]:
    """Return the positions of all columns of dates or Unix times, and of the parts of a date."""
    whole = [
        position
        for position, (name, cells) in enumerate(zip(names, sample, strict=True))
        if _find_date_column([cells], [name], Csv())
    ]
    return [*whole, *_find_date_parts(sample, names)]


def parse_time_columns(
    sample: SampleCells, columns: Sequence[int], settings: Csv | None = None
) -> SecondsArray:
    """Return the times in the result of `find_time_columns`; see `parse_timestamps`."""
    rows = zip(*(sample[position] for position in columns), strict=True)
    return parse_timestamps([*map(" ".join, rows)], settings)


def _find_date_column(sample: SampleCells, names: Sequence[str], settings: Csv) -> list[int]:
    """Return the position of the column of dates or times that is most steadily ordered, or []."""
    best = []
    best_weight = -1
    for position, (name, cells) in enumerate(zip(names, sample, strict=True)):
        cell = _find_time_cell(cells, settings)
        if cell is None:
            continue
        times = parse_timestamps(cells, settings)
        is_date = is_date_or_time(cell) or not cell.replace(".", "", 1).isdecimal()
        if not settings.has_basic_rules and np.isfinite(parse_unix_times([cell])[0]):
            is_date = False
            low, high = _RECENT_RANGE_S
            if 100 * ((times < low) | (times >= high)).sum() > len(times):
                continue
        steps = np.diff(times)
        back = int((steps < 0).sum())
        forward = int((steps > 0).sum())
        # A plain number may be an ID or a reading, so it must increase, or be named as a time.
        is_named = _TIME_NAME_PATTERN.search(name) is not None
        is_plausible = is_date or is_named or forward > 4 * back or len(cells) == 1
        weight = abs(forward - back) * (2 if is_date else 1)
        if not is_time_of_day(cell):
            weight += 1
        if is_plausible and weight > best_weight:
            best = [position]
            best_weight = weight
    return best


def _find_time_cell(cells: Sequence[str], settings: Csv) -> str | None:
    """Return a column's first value if it is a time, or its last: clocks are set after a while."""
    for ordered in (cells,) if settings.has_basic_rules else (cells, cells[::-1]):
        cell = next(filter(None, ordered), "")
        if is_date_or_time(cell):
            return cell
        # Parsing is slow for thousands of columns, and most readings are no times at first sight.
        may_be_time = not re.fullmatch(r"-?\d{0,7}([.,]\d*)?", cell)
        if may_be_time and np.isfinite(parse_timestamps([cell], settings)[0]):
            return cell
    return None


def _find_date_parts(sample: SampleCells, names: Sequence[str]) -> list[int]:
    """Return the columns of year, month and day; or of year and month, if each row is a month."""
    parts = _find_named_parts(names, _DATE_PART_NAMES, [])
    dates = parse_time_columns(sample, parts)
    if len(parts) < 2 or 2 * np.isfinite(dates).sum() <= len(dates):
        return []
    return parts if len(parts) == 3 or np.diff(dates).all() else []


def _find_named_parts(
    names: Sequence[str], patterns: Sequence[str], taken: Sequence[int]
) -> list[int]:
    """Return a column for each pattern of names, up to the first pattern that has none."""
    parts = []
    for pattern in patterns:
        found = (at for at, name in enumerate(names) if re.fullmatch(pattern, name.casefold()))
        position = next((at for at in found if at not in taken), None)
        if position is None:
            break
        parts.append(position)
    return parts


def _rate_columns(sample: SampleCells, columns: Sequence[int]) -> tuple[int, bool, int]:
    """Return a sort key for columns as the time: first, how many different times they give.

    A number that tells no further rows apart, such as the lowest reading `min`, is left out, unless
    there is only one row so far.
    """
    times = parse_time_columns(sample, columns)
    count = len(np.unique(times[np.isfinite(times)]))
    return (
        count,
        _are_times_of_day(sample[columns[-1]]),
        len(columns) if count == 1 else -len(columns),
    )


def _are_times_of_day(cells: Sequence[str]) -> bool:
    others = (c for c in cells if not is_time_of_day(c) and not _CLOCK_CELL_PATTERN.fullmatch(c))
    return next(islice(others, len(cells) // 10, None), None) is None  # a tenth may be damaged


def _are_hours(cells: Sequence[str], dates: SecondsArray) -> bool:
    """Return whether cells are the hours of hourly rows, given the rows' dates in seconds."""
    if len(cells) < 2 or not all(map(str.isdecimal, cells)):
        return False
    times = dates + HOUR_S * np.array(cells, float)
    return bool((np.diff(times) == HOUR_S).mean() > 0.95)
