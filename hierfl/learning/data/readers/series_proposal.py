"""Finds for `hierfl init` the column that tells the machines or people of a table apart."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.errors import DataError
from hierfl.learning.data.readers.base import ReaderProposal
from hierfl.learning.tabular.csv_file import CsvFile

MIN_NUMBERED_SERIES = 3
MIN_ROWS_PER_SERIES = 20

_MACHINE_PATTERN = re.compile(
    r"(unit|engine|machine|battery|bearing|subject|patient)[\W_]?(id|no|nr|number)?", re.IGNORECASE
)


def propose_series(proposal: ReaderProposal, tables: Sequence[CsvFile]) -> ReaderProposal:
    """Make `series` of a feature like `unit` whose whole numbers each have many rows.

    Such a number says nothing about a new machine. Words can be kinds of machines, and stay inputs.
    """
    columns = proposal.columns
    assert columns is not None
    if proposal.target is None or proposal.data or proposal.settings.keys() & {"series", "long"}:
        return proposal
    inputs = [name for name in columns.features if name != proposal.target]
    for name in filter(_MACHINE_PATTERN.fullmatch, inputs):
        if len(inputs) > 1 and _numbers_series(name, tables):
            features = [other for other in columns.features if other != name]
            excluded = {**columns.excluded, name: "it tells the series apart"}
            return replace(
                proposal,
                settings={**proposal.settings, "series": [name]},
                columns=replace(columns, features=features, excluded=excluded),
            )
    return proposal


def _numbers_series(name: str, tables: Sequence[CsvFile]) -> bool:
    rows = Counter[str]()
    for table in tables:
        if (position := table.index.place(name)) == ABSENT_COLUMN:
            return False
        with suppress(DataError):  # reported when the files are read
            rows.update(cell.strip() for cell in table.cells(position))
    are_numbers = all(map(str.isdecimal, rows))
    return are_numbers and MIN_NUMBERED_SERIES <= len(rows) <= rows.total() / MIN_ROWS_PER_SERIES
