"""Adds inputs that tell a model which numbers of a row are missing, for `missing: mean`.

An indicator is like the one-hot column of a word: a node has an indicator only if it is 1 in some
row, the model has the indicators of all nodes, and indicators are not standardized.
"""

from __future__ import annotations

import numpy as np

from hierfl.datastats.name_matching import INDICATOR_SUFFIX
from hierfl.numerics.buffers import Array
from hierfl.tables.columns import TableColumns


def find_incomplete_columns(columns: TableColumns, *tables: Array) -> list[str]:
    """Return the numeric columns that have a NaN in any of the tables, [n, f] or wider."""
    return [
        name
        for place, name in enumerate(columns.names)
        if place not in columns.encoders and any(np.isnan(rows[:, place]).any() for rows in tables)
    ]


def append_indicators(
    columns: TableColumns, rows: Array, names: list[str]
) -> tuple[TableColumns, Array]:
    """Return columns and rows [n, f] with an indicator for each named column.

    >>> table = TableColumns(["age"], {})
    >>> columns, rows = append_indicators(table, np.array([[np.nan], [41]]), ["age"])
    >>> columns.names, rows.tolist()
    (['age', 'age=<missing>'], [[nan, 1.0], [41.0, 0.0]])
    """
    if not names:
        return columns, rows
    places = {name: place for place, name in enumerate(columns.names)}
    indicators = np.isnan(rows[:, [places[name] for name in names]])
    all_names = [*columns.names, *(name + INDICATOR_SUFFIX for name in names)]
    return TableColumns(all_names, columns.encoders), np.hstack([rows, indicators])
