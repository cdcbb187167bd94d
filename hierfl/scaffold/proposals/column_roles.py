"""Decides for `hierfl init` which columns of CSV files can be features or the label."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path

import numpy as np

from hierfl.datastats.name_matching import ABSENT_COLUMN, deduplicate_class_names
from hierfl.learning.data.readers.column_roles import (
    LABEL_COLUMN_NAMES,
    UNNAMED_COLUMN_PATTERN,
    ColumnRoles,
)
from hierfl.tables.cells import (
    are_in_brackets,
    find_na_codes,
    is_missing,
    parse_class_label,
    parse_number_any_decimal,
)
from hierfl.tables.columns import (
    CategoryEncoder,
    TableColumns,
    are_plausible_categories,
    is_text_column,
)
from hierfl.tables.csv_file import (
    CsvFile,
    collect_sample_cells,
    format_column_rename_hint,
    is_word_column_in_files,
    read_skipping_unreadable,
)
from hierfl.tables.dialect import find_column_positions
from hierfl.tables.identifiers import (
    FREE_TEXT,
    UNIQUE_TEXTS,
    are_names_or_addresses,
    count_words,
    describe_identifying_words,
)
from hierfl.tables.time_cells import is_date_or_time
from hierfl.tables.time_columns import find_date_columns

TIME_REASON = "it is a date or time"

_BOOLEAN_VALUE_SETS = ({"true"}, {"false"}, {"true", "false"})

_ROW_ID_COLUMN_PATTERN = re.compile(
    r"(unix|epoch)?[ _]*(date|time|timestamp|datetime|ts|datum|zeit|fecha|hora|heure)[ _]*\w?"
    r"|id|index|row|nr|no|number",
    re.IGNORECASE,
)
"""Matches common names of timestamp and row-number columns."""

ROW_NUMBER_REASON = "it is a row number or a timestamp"

IDENTIFYING_PREFIX = "it is an identifier, with "
"""Begins the reason of a column whose words must stay on their device."""

_SPARSE_REASON = "most of its cells are empty"

_FREE_TEXT_REASON = "it has free text, or a text for each row"

WordsAndRows = tuple[Counter[str], int]
"""The number of rows with each value in one column of a file, and the file's row count."""


def find_axis_columns(names: Sequence[str]) -> list[str]:
    """Return the columns `x`, `y` and `z` if they follow each other; `y` is then no label.

    >>> find_axis_columns(["t", "X", "Y", "Z"]), find_axis_columns(["x", "z", "y"])
    (['X', 'Y', 'Z'], [])
    """
    triples = zip(names, names[1:], names[2:], strict=False)
    return next(([*triple] for triple in triples if ",".join(triple).casefold() == "x,y,z"), [])


def classify_table_columns(
    root: Path, tables: Sequence[CsvFile], min_share: float = 0.5, target: str | None = None
) -> ColumnRoles:
    """Return the possible role of each column in open tables, whose files are below `root`.

    A feature needs numbers in `min_share` of its cells, or words in half of them. `target` is the
    column that the user has named, if any.
    """
    tables = [table for table in tables if table.sample_cells[0]] or tables
    names, similar_tables = _collect_column_names(tables)
    classes: dict[str, Sequence[str]] = {}
    texts = []
    words = []
    kinds, left_out = _find_column_kinds(root, names, similar_tables)
    words_by_column = _read_words(kinds, similar_tables)
    dates = _find_date_names(similar_tables)
    for name, is_text in kinds.items():
        found, reason = _inspect_column(
            name,
            similar_tables,
            is_text,
            words_by_column.get(name, ()),
            0.5 if is_text else min_share,
            is_target=target is not None and find_column_positions([target], [name]) == [0],
        )
        if name in dates and not reason:
            found = ()
            reason = TIME_REASON
        cells = collect_sample_cells(similar_tables, name)
        if found:
            classes[name] = found
        if reason:
            left_out[name] = reason
        has_sentences = reason == _FREE_TEXT_REASON and _has_sentences(cells)
        if has_sentences and not are_names_or_addresses(name, cells):
            texts.append(name)
        if not reason and is_text_column(cells):
            words.append(name)
    # This puts the reasons into the order of the columns.
    left_out = {name: left_out[name] for name in names if name in left_out}
    features = [name for name in names if name not in left_out]
    incomplete = [
        name for name in left_out if name not in kinds or left_out[name] == _SPARSE_REASON
    ]
    return ColumnRoles(
        features, classes, left_out, len(similar_tables) < len(tables), texts, words, incomplete
    )


def _collect_column_names(tables: Sequence[CsvFile]) -> tuple[list[str], list[CsvFile]]:
    """Return the names of the columns, and the tables that have at least half of the usual columns.

    The usual columns are the most common header, and come first. Further columns of the returned
    tables follow. Columns without a name are left out.
    """
    names = [*Counter(tuple(table.names) for table in tables).most_common(1)[0][0]]
    # Files that lack most of these columns are ignored here; `hierfl init` reports them later.
    similar_tables = [
        table
        for table in tables
        if 2 * find_column_positions(names, table.names).count(ABSENT_COLUMN) <= len(names)
    ]
    for table in similar_tables:
        known = find_column_positions(table.names, names)
        names += [name for name, at in zip(table.names, known, strict=True) if at == ABSENT_COLUMN]
    return [name for name in names if not UNNAMED_COLUMN_PATTERN.fullmatch(name)], similar_tables


def _find_column_kinds(
    root: Path, names: Sequence[str], tables: Sequence[CsvFile]
) -> tuple[dict[str, bool | None], dict[str, str]]:
    """Return `_is_text` of each column that all tables have once, and why others are left out."""
    kinds: dict[str, bool | None] = {}
    left_out: dict[str, str] = {}
    for name in names:
        if any(name in table.repeated for table in tables):
            left_out[name] = "two columns have this name"
        elif without := [
            table.path for table in tables if table.index.place(name) == ABSENT_COLUMN
        ]:
            place = without[0].relative_to(root)
            left_out[name] = (
                f"{place} does not have it. {format_column_rename_hint(place.parts[0], [name])}"
            )
        else:
            kinds[name] = _is_text(name, tables)
    return kinds, left_out


def _find_date_names(tables: Sequence[CsvFile]) -> list[str]:
    """Return the names of the columns of dates in the table with the most sampled rows."""
    longest = max(tables, key=lambda table: len(table.sample_cells[0]))
    return [longest.names[at] for at in find_date_columns(longest.sample_cells, longest.names)]


def _has_sentences(cells: Sequence[str]) -> bool:
    """Return whether most cells have three words or more, unlike names and identifiers."""
    counts = [len(cell.split()) for cell in cells if cell.strip()]
    return 2 * sum(count > 2 for count in counts) > len(counts)


def _filled_cells(cells: Sequence[str], has_words: bool | None) -> list[str]:
    """Return the cells of a column that are not missing."""
    codes = find_na_codes(cells)
    return [cell for cell in cells if cell in codes or not is_missing(cell, not has_words)]


def _is_text(name: str, tables: Sequence[CsvFile]) -> bool | None:
    """Return whether a column holds categories, booleans or sentences; None if it is empty."""
    if (has_words := is_word_column_in_files(tables, name)) is not False:
        return has_words
    filled = _filled_cells(collect_sample_cells(tables, name), has_words)
    are_truths = {*map(str.casefold, filled)} in _BOOLEAN_VALUE_SETS
    return are_truths or (_has_sentences(filled) and is_text_column(filled))


def _read_words(
    kinds: Mapping[str, bool | None], tables: Sequence[CsvFile]
) -> dict[str, Sequence[WordsAndRows]]:
    """Return the distinct values, per file, of each column that may hold classes.

    All rows are read, because the number of distinct values decides whether a column is
    categorical.

    Args:
        kinds: the result of `_is_text` for each column.
        tables: the files; each is read once for all columns.
    """
    axes = find_axis_columns([*kinds])
    names = [
        name
        for name, is_text in kinds.items()
        if is_text
        or (is_text is not None and name.casefold() in LABEL_COLUMN_NAMES and name not in axes)
    ]
    if not names:
        return {}
    codes = [find_na_codes(collect_sample_cells(tables, name)) for name in names]

    def read_table(table: CsvFile) -> list[WordsAndRows]:
        words = {
            place: CategoryEncoder(parse_class_label, known) for place, known in enumerate(codes)
        }
        blocks = [
            block.rows
            for block in table.read_blocks(TableColumns(names, words), min_rows_for_truncation=1)
        ]
        rows = np.concatenate([np.zeros((0, len(names))), *blocks])
        return [(count_words(words[at].names, rows[:, at]), len(rows)) for at in words]

    by_column = zip(*read_skipping_unreadable(tables, read_table, {}), strict=True)
    return dict(zip(names, by_column, strict=True))


def _inspect_column(
    name: str,
    tables: Sequence[CsvFile],
    is_text: bool | None,
    categories_by_table: Sequence[WordsAndRows],
    min_share: float,
    is_target: bool,
) -> tuple[Sequence[str], str]:
    """Return a column's class names, if any, and why it cannot be a feature ("" if it can).

    Args:
        name: the column.
        tables: the files.
        is_text: the result of `_is_text` for the column.
        categories_by_table: the result of `_read_words` for the column.
        min_share: the share of its cells in which a feature has values.
        is_target: whether the user has named the column as the target.
    """
    if is_text is None:
        return (), "it is empty"
    cells = collect_sample_cells(tables, name)
    codes = find_na_codes(cells)
    filled = _filled_cells(cells, is_word_column_in_files(tables, name))
    has_label_name = name.casefold() in LABEL_COLUMN_NAMES
    classes: Sequence[str] = ()
    if categories_by_table:
        classes = _merge_class_names(categories_by_table)
        if is_text and not classes:
            if _are_numbers_with_semicolon(filled):
                return (), "its numbers end in a semicolon; remove that from the files to use it"
            return (), _FREE_TEXT_REASON
        if is_text and (content := _describe_identifiers(name, categories_by_table, is_target)):
            if content in (FREE_TEXT, UNIQUE_TEXTS):
                return (), _FREE_TEXT_REASON
            return (), f"{IDENTIFYING_PREFIX}{content}"
        if max(len(words) for words, _ in categories_by_table) == 1 and not has_label_name:
            return (), "it is the same in all rows of a file"
        if len(classes) == 1 or not all(map(parse_class_label, {*filled} - {*codes})):
            classes = ()
    if len(filled) < min_share * len(cells):
        return classes if has_label_name else (), _SPARSE_REASON
    if not is_text and (reason := _explain_unusable_numbers(filled)):
        return classes, reason
    return classes, ROW_NUMBER_REASON if _is_row_number(name, tables) else ""


def _describe_identifiers(
    name: str, categories_by_table: Sequence[WordsAndRows], is_target: bool
) -> str:
    """Return `describe_identifying_words` of all files together, or else of the longest file."""
    all_counts = Counter[str]()
    for counts, _ in categories_by_table:
        all_counts.update(counts)
    longest, _ = max(categories_by_table, key=lambda found: found[1])
    content = describe_identifying_words(name, all_counts, is_target)
    return content or describe_identifying_words(name, longest, is_target)


def _merge_class_names(categories_by_table: Sequence[WordsAndRows]) -> Sequence[str]:
    """Return a column's distinct values in all files; () if a file has too many for classes."""
    if not all(are_plausible_categories([*words], rows) for words, rows in categories_by_table):
        return ()
    return deduplicate_class_names(chain(*(sorted(words) for words, _ in categories_by_table)))


def _explain_unusable_numbers(cells: Sequence[str]) -> str:
    """Return why the filled cells of a column are no plain numbers; "" if they are."""
    if invalid_cell := next((cell for cell in cells if parse_number_any_decimal(cell) is None), ""):
        if is_date_or_time(invalid_cell):
            return TIME_REASON
        if is_text_column(cells):  # the reason goes into the topology, which all nodes get
            return "it has words among its numbers"
        return f"it has values that are not numbers, such as {invalid_cell}"
    return "all its numbers are in brackets" if are_in_brackets(cells) else ""


def _is_row_number(name: str, tables: Sequence[CsvFile]) -> bool:
    """Return whether a column is named like a row number or time, and is monotonic in each file."""
    return bool(_ROW_ID_COLUMN_PATTERN.fullmatch(name)) and all(
        _is_monotonic(collect_sample_cells([table], name)) for table in tables
    )


def _are_numbers_with_semicolon(cells: Sequence[str]) -> bool:
    """Return whether most cells are a number and `;`, with which some loggers end their lines."""
    numbers = (cell.rstrip()[:-1] for cell in cells if cell.rstrip().endswith(";"))
    return 2 * sum(parse_number_any_decimal(number) is not None for number in numbers) > len(cells)


def _is_monotonic(cells: Sequence[str]) -> bool:
    """Return whether the numbers in the cells are ascending or descending, and not all equal."""
    known = [value for value in map(parse_number_any_decimal, cells) if value is not None]
    return known in (sorted(known), sorted(known, reverse=True)) and len({*known}) > 1
