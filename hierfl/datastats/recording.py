"""Describes a stretch of a time series or of sound."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import numpy as np


class Recording(NamedTuple):
    """Consecutive rows of a series, without a gap in time.

    Attributes:
        name: the cells in the columns `csv.series`; "" without such columns.
        rows: the number of rows.
        start: the earliest time, in seconds since 1970; NaN if the rows have no times.
        end: the latest time, in seconds since 1970; NaN if the rows have no times.
        file: the file of the first row.
        step: the usual seconds between two rows of its series; None: unknown or irregular.
    """

    name: str
    rows: int
    start: float = np.nan
    end: float = np.nan
    file: Path = Path()
    step: float | None = None
