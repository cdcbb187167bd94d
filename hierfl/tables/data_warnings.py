"""Warns about suspicious table contents; rows stay unchanged, since only their owner can judge."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path

import numpy as np

from hierfl.datastats.isolated_warnings import report_isolated_values
from hierfl.datastats.name_matching import format_spelling_warning, group_similar_names
from hierfl.datastats.wild_values import split_off_isolated_values
from hierfl.numerics.buffers import Array
from hierfl.tables.cells import parse_number
from hierfl.tables.columns import TableColumns
from hierfl.tables.csv_file import CSV_KEY, warn_once_per_folder
from hierfl.units import format_count

_CALENDAR_PERIODS = ((7, 7), (12, 12), (24, 24), (28, 31), (60, 60), (96, 96), (365, 366))
"""The (min, max) periods of calendar counters such as weekdays, which may restart."""


def _iter_numeric_columns(columns: TableColumns, rows: Array) -> Iterator[tuple[str, Array]]:
    return ((name, rows[:, i]) for i, name in enumerate(columns.names) if i not in columns.encoders)


def warn_about_isolated_values(path: Path, name: str, column: Array) -> None:
    """Warn about a column's outliers, which can be real spikes, or a sensor's own fault codes."""
    isolated, others = split_off_isolated_values(column)
    if listed := ", ".join(
        str(column.dtype.type(number)).removesuffix(".0") for number in isolated
    ):
        low, high = others[[0, -1]]
        warning = (
            f"{name} has {listed}, and else {low:g} to {high:g}: if this is a missing value, "
            f"set {CSV_KEY}.missing_values: [{listed}]"
        )
        report_isolated_values(name, isolated, partial(warn_once_per_folder, path, warning))


def warn_about_suspicious_categories(
    path: Path, categories: Mapping[str, Sequence[str]], labels: Sequence[str], rows: int
) -> None:
    """Warn about nearly equal categories, "NA" as a category, and real values used as classes."""
    for name, words in categories.items():
        for alike in group_similar_names(words):
            warn_once_per_folder(
                path, f"in column {name}, {format_spelling_warning(alike, 'words')}"
            )
    suspicious_labels = {"None", "NA"}.intersection(labels)
    suspicious_categories = {"NA"}.intersection(chain(*categories.values()))
    for word in sorted(suspicious_labels | suspicious_categories):
        warn_once_per_folder(
            path, f"{word!r} is a word here: for no value, set {CSV_KEY}.missing_values: [{word}]"
        )
    if len(labels) > max(10, rows // 2) and None not in map(parse_number, labels):
        warn_once_per_folder(
            path,
            f"{len(labels)} different numbers in {format_count(rows, 'row')} are taken for "
            "classes: for real values, use task: regression",
        )


def warn_about_counter_restart(
    path: Path, columns: TableColumns, rows: Array, series: Array
) -> None:
    """Warn if a counter column restarts within a series, as at the next machine's first cycle."""
    for name, column in _iter_numeric_columns(columns, rows):
        counter = column[series]
        steps = np.diff(counter)
        ends = np.flatnonzero(steps < 0)
        usual_step = np.median(steps) if 0 < len(ends) < len(steps) / 3 else 0
        periods = usual_step - steps[ends]
        is_counter = (
            usual_step > 0 and np.mean(steps == usual_step) + len(ends) / len(steps) >= 0.99
        )
        if is_counter and not any(
            ((a <= periods) & (periods <= b)).all() for a, b in _CALENDAR_PERIODS
        ):
            warn_once_per_folder(
                path,
                f"{name} begins again after {counter[ends[0]]:g}: if another series begins there, "
                f"name the column that tells them apart in {CSV_KEY}.series; "
                "if not, set series: []",
            )
