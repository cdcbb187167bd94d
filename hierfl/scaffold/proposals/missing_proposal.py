"""Proposes for `hierfl init` how to fill in missing values, and which incomplete columns to use."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.datastats.profile import measure_time_step
from hierfl.learning.data.readers.base import FoundFiles, ReaderProposal
from hierfl.scaffold.proposals.column_roles import classify_table_columns
from hierfl.scaffold.proposals.identifier_columns import exclude_identifiers
from hierfl.scaffold.proposals.misleading_columns import find_label_copies
from hierfl.tables.csv_file import CsvFile, is_word_column_in_files
from hierfl.tables.gaps import USUAL_MAX_GAP
from hierfl.tables.time_columns import find_time_columns, parse_time_columns

MIN_FILLED_SHARE = 0.1
"""The share of its cells that a column of numbers must have to be an input."""

_NOTES = {
    "mean": "A missing number becomes the mean of its column.",
    "previous-or-mean": "A missing value becomes the last one of its series, or else the mean.",
    "previous": "A missing value becomes the last one of its series.",
    "drop": "Rows with missing values are left out.",
}


def propose_filling(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile]
) -> ReaderProposal:
    """Add the key `missing`, and the columns that are usable although many values are missing."""
    tables = [table for table in tables if table.sample_cells[0]] or tables
    settings = dict(proposal.settings)
    is_series = "window" in proposal.data or "long" in settings or _is_log(tables)
    if is_series and "long" not in settings:
        settings["max_gap"] = USUAL_MAX_GAP
    if proposal.task == "reconstruction":  # a mean does not fit its row, and could raise the alarm
        missing = settings.setdefault("missing", "previous" if is_series else "drop")
        return replace(proposal, settings=settings, notes=[*proposal.notes, _NOTES[missing]])
    missing = settings.setdefault("missing", "previous-or-mean" if is_series else "mean")
    proposal = replace(proposal, settings=settings, notes=[*proposal.notes, _NOTES[missing]])
    # Otherwise, a column that only some files have could be a label, or give a file's class away.
    if proposal.target is not None and "class_from" not in settings:
        proposal = _add_incomplete_columns(found, proposal, tables)
    return _declare_absent_columns(proposal, tables)


def _is_log(tables: Sequence[CsvFile]) -> bool:
    """Return whether the rows of the longest table follow each other at a regular time step."""
    table = max(tables, key=lambda table: len(table.sample_cells[0]))
    if not (columns := find_time_columns(table.sample_cells, table.names)):
        return False
    times = parse_time_columns(table.sample_cells, columns, Csv())
    # Rows with equal times can come from several stations.
    return measure_time_step(times) is not None and bool((np.diff(times) > 0).mean() > 0.9)


def _add_incomplete_columns(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile]
) -> ReaderProposal:
    """Make features of the columns that are usable in the files in which they have values."""
    columns = proposal.columns
    assert columns is not None and proposal.target is not None
    names_by_tables: dict[tuple[CsvFile, ...], list[str]] = {}
    for name in columns.incomplete_columns:
        is_taken = name in (
            proposal.target,
            *columns.features,
            *proposal.settings.get("series", ()),
        )
        having = [table for table in tables if is_word_column_in_files([table], name) is not None]
        if having and not is_taken and not _may_be_renamed(name, tables):
            names_by_tables.setdefault(tuple(having), []).append(name)
    added: list[str] = []
    words: list[str] = []
    for group, names in names_by_tables.items():
        roles = classify_table_columns(found.root, group, MIN_FILLED_SHARE)
        roles = exclude_identifiers(roles, group, proposal.target)
        unusable = find_label_copies(group, proposal.target, names)
        if "window" in proposal.data:  # the windows of all devices need the same words
            unusable += roles.categorical_columns
        usable = [name for name in names if name in roles.features and name not in unusable]
        added += usable
        words += [name for name in usable if name in roles.categorical_columns]
    columns = replace(
        columns,
        features=[*columns.features, *added],
        excluded={name: why for name, why in columns.excluded.items() if name not in added},
        categorical_columns=[*columns.categorical_columns, *words],
    )
    return replace(proposal, columns=columns)


def _may_be_renamed(name: str, tables: Sequence[CsvFile]) -> bool:
    """Return whether the files that lack a column may have that column under another name.

    That is so if such a file has a column that is absent from all files with the column `name`.
    """
    layouts = {tuple(table.names): table for table in tables}.values()
    having = [table for table in layouts if table.index.place(name) != ABSENT_COLUMN]
    others = {other for table in layouts if table not in having for other in table.names if other}
    return any(
        all(table.index.place(other) == ABSENT_COLUMN for table in having) for other in others
    )


def _declare_absent_columns(proposal: ReaderProposal, tables: Sequence[CsvFile]) -> ReaderProposal:
    """Name the features that some files lack, and the columns of words that some leave empty."""
    columns = proposal.columns
    assert columns is not None
    inputs = [name for name in columns.features if name != (proposal.target or columns.label)]
    optional = [
        name
        for name in inputs
        if name in columns.incomplete_columns
        and any(table.index.place(name) == ABSENT_COLUMN for table in tables)
    ]
    categories = [
        name
        for name in inputs
        if name in columns.categorical_columns
        and {is_word_column_in_files([table], name) for table in tables} == {True, None}
    ]
    keys = {"optional": optional, "categories": categories}
    declared = {key: names for key, names in keys.items() if names}
    return replace(proposal, settings={**proposal.settings, **declared})
