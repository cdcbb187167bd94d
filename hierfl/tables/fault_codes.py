"""Recognizes the numbers, such as -999, that loggers write in place of a reading."""

from __future__ import annotations

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.datastats.wild_values import MIN_DENSE_VALUES, split_off_isolated_values
from hierfl.numerics.buffers import Array
from hierfl.tables.cells import NA_WORDS, parse_number

MISSING_CODES = (-999, -999.25, -999.9, -999.99, -9999, -9999.9, -9999.99, -99999, -999999)
"""The numbers that are missing values in a column without comparable negative numbers."""

_NINES = (-99, -99.9, -99.99, 999, 999.9, 999.99, 9999, 9999.9, 9999.99, 99999, 999999)
_REGISTER_LIMITS = (-127, -32768, -32767, -3276.8, 32767, 3276.7, 65535, 6553.5, 2**32 - 1)

DOUBTFUL_CODES = (*MISSING_CODES, *_NINES, *_REGISTER_LIMITS)
"""The numbers that hierfl asks about if they are far from the rest of their column."""

REPEATED_CODE_GAPS = 20
"""A code that repeats is far from the readings at so many times the widest gap on its side."""


def list_missing_texts(settings: Csv) -> list[str]:
    """Return the cells that the keys `missing_values` and `na` make missing values."""
    texts = [*map(format_cell, settings.missing_values or ())]
    return [*texts, *(NA_WORDS if settings.na == "missing" else ())]


def list_missing_numbers(settings: Csv) -> list[float]:
    """Return the numbers among the `missing_values`."""
    numbers = (parse_number(format_cell(marker)) for marker in settings.missing_values or ())
    return [number for number in numbers if number is not None]


def format_cell(cell: object) -> str:
    """Return a cell as a file has it, such as "-127" for -127.0."""
    return f"{cell:.15g}" if isinstance(cell, float | np.floating) else str(cell)


def find_missing_codes(column: Array, lowest_reading: float) -> Array:
    """Return which cells, [n], have a code four times as negative as any reading, bool [n].

    >>> find_missing_codes(np.array([-999, -9999, 3.0]), lowest_reading=-400).tolist()
    [False, True, False]
    """
    return np.asarray(_is_among(column, MISSING_CODES) & (column < 4 * lowest_reading))


def blank_missing_codes(column: Array) -> bool:
    """Replace the `MISSING_CODES` in a column [n] by NaN, unless its other values are like them.

    Returns:
        Whether a cell was replaced.
    """
    is_code = _is_among(column, MISSING_CODES)
    if not is_code.any():
        return False
    readings = np.unique(column[~is_code & np.isfinite(column)])
    if not len(readings):
        return False
    lowest = readings[0]
    if len(readings) < MIN_DENSE_VALUES:  # further readings could be lower
        lowest -= readings[-1] - readings[0]
    is_missing = find_missing_codes(column, lowest)
    column[is_missing] = np.nan
    return bool(is_missing.any())


def find_doubtful_code(column: Array) -> float | None:
    """Return a usual fault code that is far from the rest of a column [n], or is all of it."""
    known = column[np.isfinite(column)]
    if len(known) and _is_among(known, MISSING_CODES).all():
        return float(known[0])
    is_code = _is_among(known, DOUBTFUL_CODES)
    if not is_code.any():
        return None
    readings = np.unique(known[~is_code]).astype(np.float64)
    isolated = split_off_isolated_values(known)[0]
    for code, count in zip(*np.unique(known[is_code], return_counts=True), strict=True):
        if ((readings / code >= 0.5) & (readings / code <= 2)).any():
            continue  # the column has readings of this size
        is_far = code in isolated
        if count > 1 and len(readings) >= MIN_DENSE_VALUES:
            # The gaps of a long tail at the other end, as of rainfall, say nothing about the code.
            near = np.sort(readings[abs(readings - code).argsort()[: len(readings) // 2]])
            is_far |= abs(near - code).min() > REPEATED_CODE_GAPS * np.diff(near).max()
        if is_far:
            return float(code)
    return None


def _is_among(column: Array, codes: tuple[float, ...]) -> Array:
    return np.isin(column, np.array(codes, column.dtype))
