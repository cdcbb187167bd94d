"""Finds for `hierfl init` the numbers that only identify or count rows, and are no inputs."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np

from hierfl.learning.data.readers.column_roles import (
    REGRESSION_TARGET_NAMES,
    ROW_NUMBER_REASON,
    ColumnRoles,
)
from hierfl.learning.data.readers.row_order import MIN_PROBED_ROWS
from hierfl.learning.tabular.cells import parse_number_any_decimal
from hierfl.learning.tabular.columns import Array
from hierfl.learning.tabular.csv_file import CsvFile, collect_sample_cells

_IDENTIFIER_PATTERN = re.compile(
    r"(?i:(.*[\W_])?u?u?id|id[\W_].*|idx|serial|"
    r"(row|line|record|sample|case|patient|subject|serial|seq|sequence|packet|device|sensor|node)"
    r"[\W_]?(code[\W_]?)?(id|no|nr|nbr|num|number|index)\.?)|.*[a-z](Id|ID)"
)
_COUNTER_PATTERN = re.compile(r"seq|sequence|packet|record|sample|frame|counter", re.IGNORECASE)


def exclude_identifiers(
    columns: ColumnRoles, tables: Sequence[CsvFile], target: str | None
) -> ColumnRoles:
    """Return the roles without identifiers and row counters among the features.

    Args:
        columns: the roles so far.
        tables: the training files, whose first rows decide.
        target: the column that the user wants to predict, if any.
    """
    kept = {*columns.classes, *columns.categorical_columns, *REGRESSION_TARGET_NAMES, target}
    reasons = {
        name: reason
        for name in columns.features
        if name not in kept and (reason := _explain_identifier(name, tables))
    }
    # A target and an input must remain.
    return columns.exclude(reasons) if len(columns.features) - len(reasons) > 1 else columns


def _parse_first_numbers(table: CsvFile, name: str) -> Array:
    """Return the numbers in the first rows of a column, without missing ones; float64 [n]."""
    cells = collect_sample_cells([table], name)
    values = np.array([*map(parse_number_any_decimal, cells)], np.float64)
    return values[np.isfinite(values)]


def _explain_identifier(name: str, tables: Sequence[CsvFile]) -> str:
    """Return why a column of numbers is no input, or ""."""
    is_named = bool(_IDENTIFIER_PATTERN.fullmatch(name))
    may_skip = is_named or bool(_COUNTER_PATTERN.fullmatch(name))
    pieces = []
    for table in tables:
        values = _parse_first_numbers(table, name)
        if (values % 1).any() or not (may_skip or (np.diff(values) > 0).all()):
            return ""
        pieces.append(values)
    steps = np.concatenate([*map(np.diff, pieces)])
    if len(steps) < MIN_PROBED_ROWS:
        return ""
    if (steps == 1).mean() > 0.8:  # rows can have been lost or removed
        return ROW_NUMBER_REASON
    # A number that many rows share, such as `type_id`, can be a category.
    are_distinct = 2 * sum(len(np.unique(values)) for values in pieces) > len(steps)
    return "it is an identifier" if is_named and are_distinct else ""
