"""The warning that the reader of tables had before it counted rows by reason and class."""

from __future__ import annotations

from pathlib import Path

from hierfl.numerics.buffers import Array
from hierfl.tables.columns import TableColumns
from hierfl.tables.csv_file import warn_once_per_folder
from hierfl.units import format_count


def warn_about_dropped_rows(
    path: Path, columns: TableColumns, missing: Array, share: float
) -> None:
    """Warn if more than `share` of the rows have missing values; `missing` is bool [n, f]."""
    if (count := int(missing.any(1).sum())) > share * len(missing):
        warn_once_per_folder(
            path,
            f"without {count} of {format_count(len(missing), 'row')} of this device, which have "
            f"missing values, most of them in column {columns.names[missing.sum(0).argmax()]}",
        )
