"""Finds for `hierfl init` the machines or people of a table, and windows for their slow values.

A table often has the rows of many machines, with a column that numbers them, and a target that
changes slowly, such as the remaining life. That column then becomes `series` instead of an input,
and the target is predicted from a window of the same machine's rows.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.errors import DataError
from hierfl.learning.data.readers.base import ReaderProposal
from hierfl.numerics.buffers import Array
from hierfl.scaffold.proposals.column_roles import ROW_NUMBER_REASON
from hierfl.scaffold.proposals.identifier_columns import set_series
from hierfl.scaffold.proposals.row_order import (
    ColumnValues,
    counts_down,
    is_smooth,
    probe_columns,
)
from hierfl.tables.csv_file import CsvFile

MIN_NUMBERED_SERIES = 3
MIN_ROWS_PER_SERIES = 20

TREND_WINDOW = 50
"""The rows of a proposed window for a slow value, if the series are three times as long."""

SERIES_REASON = "it tells the series apart"

_MACHINE_PATTERN = re.compile(
    r"(unit|engine|machine|battery|bearing|subject|patient)[\W_]?(id|no|nr|num|number)?"
    r"|(asset|cell|device|motor|mote|node|pump|tool|turbine|vehicle)[\W_]?(id|no|nr|num|number)",
    re.IGNORECASE,
)
_AGE_PATTERN = re.compile(r"(.*[\W_])?(age|cycle|hour|day|week|month|year)s?([\W_].*)?", re.I)


def propose_series(proposal: ReaderProposal, tables: Sequence[CsvFile]) -> ReaderProposal:
    """Move a column like `unit`, whose whole numbers each have many rows, from inputs to `series`.

    Such a number says nothing about a new machine. Words can be kinds of machines, and stay inputs.
    """
    columns = proposal.columns
    assert columns is not None
    if proposal.target is None or proposal.settings.keys() & {"series", "long"}:
        return proposal
    inputs = [name for name in columns.features if name != proposal.target]
    for name in filter(_MACHINE_PATTERN.fullmatch, inputs):
        if len(inputs) > 1 and _numbers_series(name, tables):
            return _move_input_to_series(proposal, name)
    return proposal


def propose_trend_windows(proposal: ReaderProposal, tables: Sequence[CsvFile]) -> ReaderProposal:
    """Add windows to a regression whose target counts down, or changes slowly in each machine.

    A counter of the rows is an input again if it is an age.
    """
    columns = proposal.columns
    target = proposal.target
    assert columns is not None and target is not None
    counters = [name for name, why in columns.excluded.items() if why == ROW_NUMBER_REASON]
    ages = [*filter(_AGE_PATTERN.fullmatch, counters)]
    words = columns.categorical_columns
    numbers = [name for name in (*columns.features, *counters) if name not in (target, *words)]
    probes = probe_columns(tables, [target, *numbers], words)
    proposal = propose_series(proposal, tables)
    column = proposal.settings.get("series", [None])[0]
    series = _split_into_series(probes, column)
    values = [machine[target] for machine in series]
    if not (counts_down(values) or (column and is_smooth(values, 0.8))):
        column = None if column else _find_countdown_series(probes, target)
        if column is None:
            return _restore_inputs(proposal, ages)
        proposal = _move_input_to_series(proposal, column)
        series = _split_into_series(probes, column)
    # Counting on from one machine to the next makes no age. Nor does the counter of a single
    # machine, which gives its remaining life away.
    ages = [name for name in counters if name != column and _starts_alike(series, name)]
    window = int(
        np.clip(np.median([len(machine[target]) for machine in series]) / 3, 2, TREND_WINDOW)
    )
    note = f"A row's `{target}` is predicted from the {window} rows of its series that end there."
    return replace(
        _restore_inputs(proposal, ages),
        settings={**proposal.settings, "padding": "first"},
        data={**proposal.data, "window": window, "horizon": 0},
        model="trend",
        # Without decay, the network learns to recognize the few machines that it has seen.
        sections={**proposal.sections, "algorithm": {"weight_decay": 1.5}},
        notes=[*proposal.notes, note],
    )


def _move_input_to_series(proposal: ReaderProposal, name: str) -> ReaderProposal:
    assert proposal.columns is not None
    columns = proposal.columns.exclude({name: SERIES_REASON})
    return set_series(replace(proposal, columns=columns), name)


def _restore_inputs(proposal: ReaderProposal, names: Sequence[str]) -> ReaderProposal:
    columns = proposal.columns
    assert columns is not None
    excluded = {name: why for name, why in columns.excluded.items() if name not in names}
    features = [*names, *columns.features]
    return replace(proposal, columns=replace(columns, features=features, excluded=excluded))


def _starts_alike(series: Sequence[ColumnValues], name: str) -> bool:
    """Return whether a counter begins at 0 or at its first step in most of several series."""
    starts = [
        0 <= machine[name][0] <= machine[name][1] / 2
        for machine in series
        if len(machine[name]) > 1
    ]
    firsts = {machine[name][0] for machine in series}
    return bool(2 * sum(starts) > len(series) > len(firsts))


def _group_rows(keys: Array) -> list[Array]:
    """Return the indices of the rows with each key; the rows of machines can alternate."""
    order = np.argsort(keys, kind="stable")
    return np.split(order, np.flatnonzero(np.diff(keys[order]) > 0) + 1)


def _split_into_series(probes: Sequence[ColumnValues], column: str | None) -> list[ColumnValues]:
    if column is None:
        return [*probes]
    return [
        {name: values[rows] for name, values in probe.items()}
        for probe in probes
        for rows in _group_rows(probe[column])
    ]


def _find_countdown_series(probes: Sequence[ColumnValues], target: str) -> str | None:
    """Return the first column, of any name, for each of whose values the target counts down."""
    row_count = sum(len(probe[target]) for probe in probes)
    for name in probes[0] if probes else ():
        count = sum(len(np.unique(probe[name])) for probe in probes)
        if count * MIN_ROWS_PER_SERIES <= row_count and counts_down(
            [probe[target][rows] for probe in probes for rows in _group_rows(probe[name])]
        ):
            return name
    return None


def _numbers_series(name: str, tables: Sequence[CsvFile]) -> bool:
    rows = Counter[str]()
    for table in tables:
        if (position := table.index.place(name)) == ABSENT_COLUMN:
            return False
        with suppress(DataError):  # reported when the files are read
            rows.update(cell.strip().removesuffix(".0") for cell in table.cells(position))
    are_numbers = all(map(str.isdecimal, rows))
    return are_numbers and MIN_NUMBERED_SERIES <= len(rows) <= rows.total() / MIN_ROWS_PER_SERIES
