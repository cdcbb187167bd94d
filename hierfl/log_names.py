"""Interprets the names that log rotation gives to files, such as `air.csv.1` and `air.csv.2.gz`."""

from __future__ import annotations

import re
from pathlib import Path

_ROTATED_NAME_PATTERN = re.compile(r"(?P<name>.+\.[A-Za-z]+)[._-](?P<mark>\d[\d_T:.-]*)")
"""A name with a suffix, followed by a number or a date."""

_MAX_COUNTER_DIGITS = 5
"""A longer number after a name is a date or a time, and not a count of rotations."""


def get_unpacked_path(path: Path) -> Path:
    """Return a path without the suffix `.gz`."""
    return path.with_suffix("") if path.suffix.lower() == ".gz" else path


def get_original_path(path: Path) -> Path:
    """Return the path that a log had before it was rotated and packed.

    >>> names = ("air.csv", "air.csv.2.gz", "air.log-20240131", "air.csv.bak", "v1.2")
    >>> [get_original_path(Path(name)).name for name in names]
    ['air.csv', 'air.csv', 'air.log', 'air.csv.bak', 'v1.2']
    """
    path = get_unpacked_path(path)
    rotated = _ROTATED_NAME_PATTERN.fullmatch(path.name)
    return path.with_name(rotated["name"]) if rotated else path


def get_format_suffix(path: Path) -> str:
    """Return the suffix that names a file's format, in lower case: `.csv` for `AIR.CSV.2.gz`."""
    return get_original_path(path).suffix.lower()


def rank_by_rotation(path: Path) -> tuple[Path, int, int, str]:
    """Return a sort key that puts the oldest file of each log first, as logrotate names them.

    >>> names = ("air.csv", "air.csv.1", "air.csv.10.gz", "air.csv.2.gz")
    >>> [path.name for path in sorted(map(Path, names), key=rank_by_rotation)]
    ['air.csv.10.gz', 'air.csv.2.gz', 'air.csv.1', 'air.csv']
    """
    original = get_original_path(path)
    rotated = _ROTATED_NAME_PATTERN.fullmatch(get_unpacked_path(path).name)
    if rotated is None:
        return original, 1, 0, ""
    mark = rotated["mark"]
    is_counter = mark.isdecimal() and len(mark) <= _MAX_COUNTER_DIGITS
    return original, 0, -int(mark) if is_counter else 0, mark
