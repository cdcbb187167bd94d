"""Arranges the rows of a table in their series, as `layout` does for windows."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from hierfl.datastats.recording import Recording
from hierfl.learning.splitting.layout import (
    Integers,
    SeriesLayout,
    group_indices,
    join_into_timelines,
    rank_series,
)
from hierfl.numerics.buffers import Array
from hierfl.units import DAY_S

if TYPE_CHECKING:  # the code for tables is imported only where tables are read
    from hierfl.tables.row_origins import RowOrigins


def locate_rows(origins: RowOrigins | None, count: int) -> tuple[Integers, SeriesLayout, bool]:
    """Arrange rows by series and time.

    A series is a name in the columns `csv.series`, or else a file. Files whose times follow each
    other are one series.

    Args:
        origins: where the rows are from; None: the rows are one series, in their given order.
        count: the number of rows.

    Returns:
        The indices of the rows in that order, their layout, and whether they were written in the
        order of their times, as the rows of a log are, unlike rows with dates of birth.
    """
    positions = np.arange(count)
    # A user's task may have filtered the rows that a reader has returned.
    if origins is None or len(origins.list_files()[1]) != count:
        zeros = np.zeros(count, np.int64)
        return positions, SeriesLayout(zeros, zeros, positions, 0), False
    files, file_numbers = origins.list_files()
    names, name_numbers = origins.list_series()
    pieces = sorted(group_indices(file_numbers * len(names) + name_numbers), key=lambda at: at[0])
    times, is_log = _order_times(origins.parse_times(), np.concatenate(pieces))
    recordings = [
        Recording(
            names[name_numbers[rows[0]]],
            len(rows),
            times[rows].min(),
            times[rows].max(),
            files[file_numbers[rows[0]]],
        )
        for rows in pieces
    ]
    ranks = rank_series(recordings, join_into_timelines(recordings, np.arange(len(pieces))))
    series = np.empty(count, np.int64)
    series[np.concatenate(pieces)] = np.repeat(ranks, [len(rows) for rows in pieces])
    order = np.lexsort((times, series))
    series = series[order]
    return order, SeriesLayout(series, np.searchsorted(series, series), positions, 0), is_log


def _order_times(times: Array | None, written: Integers) -> tuple[Array, bool]:
    """Return the times by which rows are sorted, or NaN, and whether they are the times of a log.

    In a log, most times rise, or most times fall, in the order `written`.
    """
    unknown = np.full(len(written), np.nan)
    if times is None:
        return unknown, False
    is_known = np.isfinite(times)
    steps = np.diff(times[written][is_known[written]])
    fewer, more = sorted([(steps < 0).sum(), (steps > 0).sum()])
    is_log = bool(more > 4 * fewer)
    if np.nanmax(abs(times)) <= DAY_S:  # times of day begin again each night
        return unknown, is_log
    # A row without a time stays beside its predecessor.
    previous = np.maximum.accumulate(np.where(is_known, np.arange(len(times)), is_known.argmax()))
    return times[previous], is_log
