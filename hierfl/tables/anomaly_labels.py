"""Reads the column that says which rows of a table are anomalies."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.numerics.buffers import Array
from hierfl.tables.cells import is_missing, parse_number_any_decimal
from hierfl.tables.dialect import find_column_positions

NORMAL_LABELS = ("0", "false", "no", "none", "normal", "ok", "good", "healthy", "benign")
"""The labels of normal rows, unless `csv.normal_labels` lists other labels."""

ANOMALY_NAME_PATTERN = re.compile(
    r"anomal|abnormal|outlier|attack|(?<!de)fault|failure|defect|alarm", re.IGNORECASE
)
"""Matches a part of the usual names of a column that marks anomalies."""


def locate_anomaly_label(settings: Csv, names: Sequence[str]) -> list[int]:
    """Return the position of `csv.anomaly_label` among a file's columns; [] if it has none."""
    wanted = [settings.anomaly_label] if settings.anomaly_label else []
    return [at for at in find_column_positions(wanted, names) if at != ABSENT_COLUMN]


def parse_anomaly_labels(cells: Sequence[str], settings: Csv) -> Array:
    """Return 0 for each normal label, 1 for other labels, and NaN if missing; float32 [n].

    >>> parse_anomaly_labels(["0,0", " Normal", "leak", "2", ""], Csv()).tolist()
    [0.0, 0.0, 1.0, 1.0, nan]
    """
    normal = {_normalize_label(str(label)) for label in settings.normal_labels or NORMAL_LABELS}
    unknown = {_normalize_label(str(label)) for label in settings.missing_values or ()}

    def parse_cell(cell: str) -> float:
        if (label := _normalize_label(cell)) in normal:
            return 0
        return np.nan if label in unknown or is_missing(cell.strip(), in_numbers=True) else 1

    values = {cell: parse_cell(cell) for cell in {*cells}}
    return np.array([values[cell] for cell in cells], np.float32)


def _normalize_label(cell: str) -> str | float:
    number = parse_number_any_decimal(cell.strip())
    return cell.strip().casefold() if number is None else number
