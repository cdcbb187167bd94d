"""Matches the names of columns and classes, which people and programs spell differently."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cached_property
from unicodedata import normalize

ABSENT_COLUMN = -1
"""The position that is returned for a column that a table does not have."""

INDICATOR_SUFFIX = "=<missing>"
"""Follows a numeric column's name in the name of the input that is 1 where it has no value."""

CYCLE_PREFIX = "<cycle>"
"""Begins the names of the inputs that the key `csv.cycles` makes from a row's time."""

_BOOLEAN_WORDS = {"true", "false", "yes", "no"}


def is_missing_value(cell: object) -> bool:
    """Return whether a cell is None, NaN, or the missing value of pandas."""
    return cell is None or type(cell).__name__ == "NAType" or cell != cell  # noqa: PLR0124


def normalize_nfc(name: str) -> str:
    """Return a name in Unicode's composed form (NFC); macOS stores accents separately."""
    return normalize("NFC", name)


def match_column_names(names: Sequence[str], available: Sequence[str]) -> list[int]:
    """Return the position of each of `names` in `available`, or `ABSENT_COLUMN`.

    Names that differ only in letter case, spaces, _, - or the Unicode form of their characters are
    the same, unless a table has both.

    >>> match_column_names(["Soil_Moisture", "t-1", "light"], ["soil moisture", "t-1", "t_1"])
    [0, 1, -1]
    """
    return NameIndex(available).places(names)


class NameIndex:
    """An index of a table's column names, for repeated lookups that tolerate other spellings."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = tuple(names)
        self._exact = {name: i for i, name in enumerate(names)}

    def places(self, names: Sequence[str]) -> list[int]:
        """Return each named column's position, or `ABSENT_COLUMN`; see `match_column_names`."""
        if all(name in self._exact for name in names):
            return [self._exact[name] for name in names]
        spellings = [_normalize_spelling(name) for name in names]
        counts = Counter(spellings)
        return [
            self._exact.get(
                name, self._alike.get(key, ABSENT_COLUMN) if counts[key] == 1 else ABSENT_COLUMN
            )
            for name, key in zip(names, spellings, strict=True)
        ]

    @cached_property
    def _alike(self) -> dict[str, int]:
        """The position of each spelling; `ABSENT_COLUMN` if two columns have it."""
        alike: dict[str, int] = {}
        for i, name in enumerate(self._names):
            key = _normalize_spelling(name)
            alike[key] = ABSENT_COLUMN if key in alike else i
        return alike


def merge_columns(first: tuple[str, ...], second: tuple[str, ...]) -> tuple[str, ...]:
    """Return the union of two tables' columns: in their order if both agree, otherwise sorted.

    >>> merge_columns(("hour", "grams"), ("hour", "grams"))
    ('hour', 'grams')
    >>> merge_columns(("hour", "grams"), ("grams", "Hour", "town"))
    ('grams', 'Hour', 'town')
    """
    if first == second:
        return first
    positions = match_column_names(second, first)
    merged = [*first]
    for name, position in zip(second, positions, strict=True):
        if position == ABSENT_COLUMN:
            merged.append(name)
        else:
            merged[position] = min(name, merged[position])
    if positions == [*range(len(first))]:
        return tuple(merged)
    return tuple(sorted(merged, key=lambda name: (_normalize_spelling(name), name)))


def normalize_class_name(name: str) -> str:
    """Return the key by which class names are compared; only booleans ignore letter case.

    >>> [normalize_class_name(name) for name in ("TRUE", "True", "Wet", "wet")]
    ['true', 'true', 'Wet', 'wet']
    """
    folded = name.casefold()
    return folded if folded in _BOOLEAN_WORDS else name


def deduplicate_class_names(names: Iterable[str]) -> list[str]:
    """Return the names of classes, sorted, with one spelling of each.

    >>> deduplicate_class_names(["wet", "true", "TRUE"])
    ['TRUE', 'wet']
    """
    found: dict[str, str] = {}
    for name in names:
        key = normalize_class_name(name)
        found[key] = min(name, found.get(key, name))
    return sorted(found.values())


def group_similar_names(names: Iterable[str]) -> list[list[str]]:
    """Return groups of classes that differ only in letter case, spaces, _, - or Unicode form.

    >>> group_similar_names(["bad", "good", "Good", "very good"])
    [['Good', 'good']]
    """
    groups: dict[str, list[str]] = {}
    for name in sorted(names):
        groups.setdefault(_normalize_spelling(name), []).append(name)
    return [group for group in groups.values() if len(group) > 1]


def format_spelling_warning(names: Sequence[str], what: str = "classes") -> str:
    """Return a warning about names that differ only in spelling; see `group_similar_names`."""
    return f"the {what} {' and '.join(map(repr, names))} differ only in their spelling"


def _normalize_spelling(name: str) -> str:
    return re.sub(r"[\s_-]+", " ", normalize("NFKC", name)).strip().casefold()
