"""Finds for `hierfl init` the columns with which a model would be perfect, and useless.

These are words that only say which sensor a row is from, and features that repeat the label.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.errors import DataError
from hierfl.scaffold.proposals.long_proposal import SENSOR_COLUMN_PATTERN, sample_first_blocks
from hierfl.tables.csv_file import CsvFile, join_text_columns
from hierfl.tables.time_columns import find_time_columns

MIN_ROWS_PER_CLASS = 5
"""The minimum mean number of rows for each value of a column that may be a label."""


def find_sensor_words(tables: Sequence[CsvFile], names: Sequence[str]) -> list[str]:
    """Return the columns among `names` whose words seem to name sensors, and not classes.

    Such a column has a name like `station`, or each time occurs once with each of several of its
    words, or its words follow from the words of a column like `station`, as units do.
    """
    table = max(tables, key=lambda table: len(table.sample_cells[0]))
    named = [*filter(SENSOR_COLUMN_PATTERN.fullmatch, names)]
    others = [name for name in names if name in table.names and name not in named]
    if not others or not table.sample_cells[0]:
        return named
    times = [
        table.names[position] for position in find_time_columns(table.sample_cells, table.names)
    ]
    cells = dict(zip(table.names, table.sample_cells, strict=True))
    if times:  # the second sensor of an export can begin far down
        cells = {**sample_first_blocks([table])}
    # A clock that is not recognized, such as milliseconds since the start, is usually in front.
    time_columns = [cells[name] for name in times or table.names[:1]]
    moments = join_text_columns(time_columns, len(time_columns[0]))
    sensors = [cells[name] for name in cells if SENSOR_COLUMN_PATTERN.fullmatch(name)]
    return named + [
        name
        for name in others
        if _share_moments(cells[name], moments)
        or any(_follows_from(cells[name], sensor) for sensor in sensors)
    ]


def _share_moments(words: Sequence[str], moments: Sequence[str]) -> bool:
    """Return whether most moments have several rows, which the words tell apart."""
    rows = len(words)
    repeat = MIN_ROWS_PER_CLASS <= len({*moments}) <= 0.6 * rows
    return repeat and len({*zip(words, moments, strict=True)}) >= 0.9 * rows


def _follows_from(words: Sequence[str], sensors: Sequence[str]) -> bool:
    """Return whether the words vary, but are the same in all of each sensor's many rows."""
    pairs = {*zip(words, sensors, strict=True)}
    has_many_rows = len(words) >= MIN_ROWS_PER_CLASS * len(pairs)
    return has_many_rows and len({*words}) > 1 and len(pairs) == len({*sensors})


def find_label_copies(tables: Sequence[CsvFile], label: str, features: Sequence[str]) -> list[str]:
    """Return the features that have exactly one value for each class, such as its number."""
    seen: dict[str, set[tuple[str, str]]] = {name: set() for name in features if name != label}
    rows = 0
    for table in tables:
        positions = {name: table.index.place(name) for name in (label, *seen)}
        if not seen or ABSENT_COLUMN in positions.values():
            continue
        with suppress(DataError):  # reported when the files are read
            for block in table.read_cell_blocks():
                classes = block[positions[label]]
                rows += len(classes)
                for name, pairs in seen.items():
                    pairs.update(zip(classes, block[positions[name]], strict=True))
                seen = {name: pairs for name, pairs in seen.items() if _is_one_to_one(pairs)}
                if not seen:
                    break
    return [name for name, pairs in seen.items() if 1 < len(pairs) <= rows / MIN_ROWS_PER_CLASS]


def _is_one_to_one(pairs: set[tuple[str, str]]) -> bool:
    return all(len({*side}) == len(pairs) for side in zip(*pairs, strict=True))
