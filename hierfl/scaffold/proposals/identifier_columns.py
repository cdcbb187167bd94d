"""Finds for `hierfl init` the columns that only identify or count rows, and are no inputs."""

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
from hierfl.learning.data.readers.column_roles import (
    LABEL_COLUMN_NAMES,
    REGRESSION_TARGET_NAMES,
    ColumnRoles,
)
from hierfl.numerics.buffers import Array
from hierfl.scaffold.proposals.column_roles import IDENTIFYING_PREFIX, ROW_NUMBER_REASON
from hierfl.scaffold.proposals.row_order import MIN_PROBED_ROWS
from hierfl.tables.cells import is_missing, parse_number_any_decimal
from hierfl.tables.columns import is_text_column
from hierfl.tables.csv_file import CsvFile, collect_sample_cells
from hierfl.tables.identifiers import are_few_and_frequent, names_kind, names_person

IDENTIFIER_REASON = "it is an identifier"

MIN_SERIES = 3

MIN_CODES = 20
"""So many codes with one prefix, such as P001 to P020, can identify under any header."""

_PEOPLE = "patient|subject|participant|volunteer"
_OWNERS = "person|user|customer|client|employee|student|member|account|household"
_THINGS = "device|sensor|node|machine|engine|unit|vehicle|meter"
_IDENTIFIER_PATTERN = re.compile(
    rf"(?i:(.*[\W_])?([gu]?u)?id|[cenps]id|id[\W_].*|idx|serial|mrn|ssn|{_PEOPLE}|"
    rf"({_PEOPLE}|{_OWNERS})[\W_]?(code|name|key)|"
    rf"(row|line|record|sample|case|serial|seq|sequence|packet|{_PEOPLE}|{_OWNERS}|{_THINGS})"
    r"[\W_]?(code[\W_]?)?(id|no|nr|nbr|num|number|index)\.?)|.*[a-z](Id|ID)"
)
_KINDS = ".*type|kind|class|category|label|target|mode|state|status|activity|gesture|fault"
_KIND_PATTERN = re.compile(rf"(.*[\W_])?({_KINDS})([\W_]?(id|code))?", re.IGNORECASE)
_CODED_PATTERN = re.compile(rf"({_OWNERS}|{_THINGS})([\W_]?(code|name))?", re.IGNORECASE)
"""Matches names that can also name readings or kinds; the cells must then be codes to identify."""

_RECORDING_PATTERN = re.compile(r"(?i)^u*id$|session|trial|record|^run|household|family")
"""Matches names of groups whose rows give each other away, however few the groups are."""

_COUNTER_PATTERN = re.compile(r"seq|sequence|packet|record|sample|frame|counter", re.IGNORECASE)


def exclude_row_identifiers(
    columns: ColumnRoles, tables: Sequence[CsvFile], target: str | None
) -> ColumnRoles:
    """Return the roles without the counters and identifiers of single rows among the features.

    Identifiers that rows share can still become `series`, but no longer the label.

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
    classes = {
        name: values
        for name, values in columns.classes.items()
        if name.casefold() == (target or "").casefold() or not is_identifier(name, tables)
    }
    columns = replace(columns, classes=classes)
    # A target and an input must remain.
    return columns.exclude(reasons) if len(columns.features) - len(reasons) > 1 else columns


def exclude_identifiers(
    columns: ColumnRoles, tables: Sequence[CsvFile], target: str | None
) -> ColumnRoles:
    """Return the roles without any identifier or row counter; see `exclude_row_identifiers`."""
    return _exclude_by_name(exclude_row_identifiers(columns, tables, target), tables, target)


def set_identifiers_aside(proposal: ReaderProposal, tables: Sequence[CsvFile]) -> ReaderProposal:
    """Remove identifiers from the inputs; hold out the labelled rows of an identifier together."""
    assert proposal.columns is not None
    if "long" in proposal.settings:
        return proposal
    # A window must serve a new machine, too.
    keeps_categories = "window" not in proposal.data
    columns = _exclude_by_name(proposal.columns, tables, proposal.target, keeps_categories)
    proposal = replace(proposal, columns=columns)
    if proposal.target is None or "series" in proposal.settings or "window" in proposal.data:
        return proposal
    # People come first: a patient's other visits give a held-out visit away.
    for name in sorted(
        columns.excluded, key=lambda column: not re.match(f"(?i){_PEOPLE}|{_OWNERS}", column)
    ):
        identifies = columns.excluded[name].startswith(IDENTIFYING_PREFIX) or is_identifier(
            name, tables
        )
        if name != proposal.target and identifies and _groups_rows(name, tables):
            return set_series(proposal, name)
    return proposal


def set_series(proposal: ReaderProposal, name: str) -> ReaderProposal:
    """Set the key `series` to a column, and explain it in the topology."""
    note = (
        f"`series` keeps the rows with the same `{name}` together, so that a model is not scored "
        "on one that it has learnt. The values of that column stay on the device."
    )
    settings = {**proposal.settings, "series": [name]}
    return replace(proposal, settings=settings, notes=[*proposal.notes, note])


def is_identifier(name: str, tables: Sequence[CsvFile]) -> bool:
    """Return whether a column has many codes, or an identifier's name and words or integers."""
    if _KIND_PATTERN.fullmatch(name) or name.casefold() in LABEL_COLUMN_NAMES:
        return False
    tables = [table for table in tables if table.index.place(name) != ABSENT_COLUMN]
    cells = {cell.strip().casefold() for cell in collect_sample_cells(tables, name)}
    cells = {cell for cell in cells if not is_missing(cell, in_numbers=True)}
    if cells <= {"yes", "no", "true", "false"}:
        return False
    are_codes = all(re.fullmatch(r"[a-z][\w -]*\d\d", cell) for cell in cells)
    if _CODED_PATTERN.fullmatch(name):
        return are_codes
    if _IDENTIFIER_PATTERN.fullmatch(name):
        return not any((_parse_first_numbers(table, name) % 1).any() for table in tables)
    prefixes = Counter(cell.rstrip("0123456789") for cell in cells)
    return are_codes and max(prefixes.values()) >= MIN_CODES


def _exclude_by_name(
    columns: ColumnRoles,
    tables: Sequence[CsvFile],
    target: str | None,
    keeps_categories: bool = True,
) -> ColumnRoles:
    names = [name for name in columns.features if name != target and is_identifier(name, tables)]
    names = [name for name in names if not (keeps_categories and _is_category(name, tables))]
    return columns.exclude(dict.fromkeys(names, IDENTIFIER_REASON))


def _is_category(name: str, tables: Sequence[CsvFile]) -> bool:
    """Return whether a column has few, frequent words, or such numbers of a kind or a place."""
    if names_person(name) or _RECORDING_PATTERN.search(name):
        return False
    by_table = _count_rows(name, tables)
    rows = sum(by_table, Counter[str]())
    numbers_kinds = names_kind(name) and not re.search(_THINGS, name, re.IGNORECASE)
    varies = any(len(counts) > 1 for counts in by_table)
    return varies and are_few_and_frequent(rows) and (numbers_kinds or is_text_column(rows))


def _groups_rows(name: str, tables: Sequence[CsvFile]) -> bool:
    """Return whether a file has several values of a column, and a tenth of its rows repeat one."""
    return any(MIN_SERIES <= len(rows) <= 0.9 * rows.total() for rows in _count_rows(name, tables))


def _count_rows(name: str, tables: Sequence[CsvFile]) -> list[Counter[str]]:
    """Return the number of rows with each value in each file; [] unless all have the column."""
    if any(table.index.place(name) == ABSENT_COLUMN or name in table.repeated for table in tables):
        return []
    counts = []
    for table in tables:
        with suppress(DataError):  # reported when the files are read
            column = table.index.place(name)
            cells = (cell for block in table.read_cell_blocks() for cell in block[column])
            counts.append(Counter(filter(None, map(str.strip, cells))))
    return counts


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
    are_distinct = 2 * sum(len(np.unique(values)) for values in pieces) > len(steps)
    return IDENTIFIER_REASON if is_named and are_distinct else ""
