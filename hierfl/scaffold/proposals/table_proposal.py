"""Recognizes tables for `hierfl init`, and proposes how to read them and what to predict."""

from __future__ import annotations

import glob
import os
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.readers.base import FoundFiles, ReaderProposal
from hierfl.learning.data.readers.column_roles import (
    LABEL_COLUMN_NAMES,
    REGRESSION_TARGET_NAMES,
    ColumnRoles,
)
from hierfl.log_names import get_format_suffix, get_original_path
from hierfl.scaffold.proposals.anomaly_proposal import propose_table_alarms
from hierfl.scaffold.proposals.column_roles import classify_table_columns, find_axis_columns
from hierfl.scaffold.proposals.forecast_proposal import offer_forecast, propose_forecast
from hierfl.scaffold.proposals.identifier_columns import (
    exclude_row_identifiers,
    set_identifiers_aside,
)
from hierfl.scaffold.proposals.long_proposal import propose_long_table
from hierfl.scaffold.proposals.misleading_columns import (
    MIN_ROWS_PER_CLASS,
    find_label_copies,
    find_sensor_words,
)
from hierfl.scaffold.proposals.missing_proposal import propose_filling
from hierfl.scaffold.proposals.recording_proposal import (
    count_table_rows,
    may_have_class_folders,
    propose_recordings,
)
from hierfl.scaffold.proposals.series_proposal import propose_series
from hierfl.tables.cells import is_missing
from hierfl.tables.columns import TableColumns
from hierfl.tables.csv_file import (
    CSV_KEY,
    CsvFile,
    MissingNamesError,
    collect_sample_cells,
    is_word_column_in_files,
)
from hierfl.tables.dialect import find_column_positions, is_data_cell
from hierfl.tables.json_lines import PROBE_BYTES, is_json_lines
from hierfl.tables.table_files import (
    TABLE_SUFFIXES,
    TEXT_SUFFIXES,
    open_table,
    open_tables,
)
from hierfl.tables.table_source import TableDecoder, TextSource
from hierfl.units import join_names

MAX_NUMBERED_CLASSES = 20
"""The maximum number of distinct whole numbers in a column that may be a label."""

_WHOLE_NUMBER_PATTERN = re.compile(r"-?(\d{1,3}(\.0*|,00?)?|\d\.\d+e\+0[0-2])")
"""Matches cells that can be small whole numbers, also as NumPy's `savetxt` writes them."""

_CLASS_COLUMN_NAMES = ("label", "class", "category", "species")
"""The names of labels whose numbers are classes, however many there are."""

_TARGET_REMEDY = "Choose with --target COLUMN, or --task reconstruction."


def are_class_folders(found: FoundFiles) -> bool:
    """Return whether the folders of some tables name their classes."""
    return (
        may_have_class_folders(found)
        and propose_table_settings(found).settings.get("class_from") == "folder"
    )


def is_table_file(file: Path) -> bool:
    """Return whether a file has a table's suffix, or is text with JSON Lines or rows of numbers."""
    suffix = get_format_suffix(file)
    if suffix not in TEXT_SUFFIXES:
        return suffix in TABLE_SUFFIXES
    return has_table_text(file, allows_words=suffix == ".data")


def has_table_text(file: Path, allows_words: bool) -> bool:
    """Return whether a file has JSON Lines, or mostly equally wide rows of numbers.

    Args:
        file: the file, with any suffix.
        allows_words: whether rows of words count, too, if their separator is no space.
    """
    try:
        start = TextSource(file, Csv()).read_start(PROBE_BYTES)
    except OSError:
        return False
    if is_json_lines(file, start, Csv()):
        return True
    text = TableDecoder(file, Csv()).decode(start, final=True)
    if get_format_suffix(file) == ".json" or len(re.findall("[\1-\7]", text)) > len(text) / 100:
        return False
    rows = [row for line in text.splitlines() if (row := re.findall(r'[^\s,;|"]+', line))]
    widths = [[len(row) for row in rows if 2 * sum(map(is_data_cell, row)) >= len(row)]]
    for separator in ",;\t|" if allows_words else "":
        widths.append([line.count(separator) for line in text.splitlines() if separator in line])
    return any(
        2 * max(Counter(row_widths).values(), default=0) > len(rows) for row_widths in widths
    )


def select_table_files(files: Sequence[Path]) -> list[Path]:
    """Return the files with the suffix that has the most bytes, since one pattern must match."""
    sizes = Counter[str]()
    for file in files:
        sizes[_make_suffix_pattern(file)] += file.stat().st_size
    suffix = sizes.most_common(1)[0][0]
    return [file for file in files if _make_suffix_pattern(file) == suffix]


def _make_suffix_pattern(file: Path) -> str:
    """Return the glob pattern of a file's suffix; `LOG.001` and `LOG.002` have the same."""
    return re.sub(r"\d", "[0-9]", glob.escape(get_format_suffix(file)))


def propose_table_settings(found: FoundFiles) -> ReaderProposal:
    """Return the options of the reader `csv` for some tables, with their target and task.

    Raises:
        ConfigError: if `found.target` is no column.
        DataError: if no file can be read.
    """
    test_files = [
        path for path in found.files if path.relative_to(found.root).parts[0] == found.test
    ]
    train_files = [path for path in found.files if path not in test_files]
    settings, notes = _propose_file_settings(found, train_files)
    tables = _open_training_tables(found, train_files, settings, notes)
    columns = classify_table_columns(found.root, tables, target=found.target)
    if "long" not in settings:
        columns = exclude_row_identifiers(columns, tables, found.target)
    num_texts = 0
    if columns.text_columns:
        num_texts = sum(map(count_table_rows, tables))
    proposal = ReaderProposal(settings, columns, num_texts, notes=notes)
    if found.horizon is not None:
        return _propose_table_forecast(found, proposal, tables, found.horizon)
    proposal = offer_forecast(proposal, tables)
    # For a reconstruction, --target names the column that marks anomalies.
    wanted = replace(found, target=None) if found.task == "reconstruction" else found
    proposal = propose_recordings(wanted, proposal, tables, _propose_target)
    if proposal.task == "reconstruction":
        proposal = set_identifiers_aside(proposal, tables)
        return propose_filling(found, propose_table_alarms(found, proposal, tables), tables)
    if proposal.task == "classification" and "class_from" not in proposal.settings:
        proposal = _exclude_label_copies(proposal, tables)
    if test_files and "class_from" not in proposal.settings:
        test_names = open_tables(test_files, Csv(**settings), {})[0].names
        if (proposal.target or columns.label) not in test_names:
            settings["test"] = None  # in competitions, only the organizers know the labels
    proposal = set_identifiers_aside(propose_series(proposal, tables), tables)
    return propose_filling(found, proposal, tables)


def _open_training_tables(
    found: FoundFiles, train_files: Sequence[Path], settings: dict[str, Any], notes: list[str]
) -> Sequence[CsvFile]:
    """Open the training files, with a column for each sensor if they have a row for each reading.

    For such long tables, the key `long` is added to `settings`, and an explanation to `notes`.
    """
    tables = open_tables(train_files, Csv(**settings), {})
    # A user who names one of the file's own columns as the target wants the rows unchanged.
    has_target_column = any(
        table.index.place(found.target) != ABSENT_COLUMN for table in tables if found.target
    )
    long = propose_long_table(tables)
    # A sensor can have the name of the column of times, which is never a target.
    if long and (not has_target_column or str(found.target).lower() == str(long["time"]).lower()):
        settings["long"] = long
        notes.append(
            "The files have a row for each reading. `long` makes a column of each sensor, and a "
            f"row for every {long['step']}."
        )
        groups = _group_by_device(found, train_files)
        tables = [table for files in groups for table in open_tables(files, Csv(**settings), {})]
    return tables


def _propose_table_forecast(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile], horizon: str
) -> ReaderProposal:
    """Complete a proposal for the forecast of the column that the user has named."""
    proposal = _accept_target(found, proposal, tables, str(found.target))
    by_path = {table.path: table for table in tables}
    devices = [[by_path[path] for path in paths] for paths in _group_by_device(found, [*by_path])]
    proposal = propose_forecast(proposal, devices, horizon)
    return propose_filling(found, set_identifiers_aside(proposal, tables), tables)


def _exclude_label_copies(proposal: ReaderProposal, tables: Sequence[CsvFile]) -> ReaderProposal:
    """Leave out features that repeat the label and are named after it; ask about other repeats."""
    columns = proposal.columns
    assert columns is not None
    if proposal.target is None:
        return proposal
    copies = find_label_copies(tables, proposal.target, columns.features)
    named = [name for name in copies if proposal.target.casefold() in _split_words(name)]
    if (others := [name for name in copies if name not in named]) and not proposal.question:
        question = (
            f"Is `{others[0]}` known when `{proposal.target}` is predicted? It has one value for "
            f"each class. If not, leave it out with {CSV_KEY}.features."
        )
        proposal = replace(proposal, question=question)
    return replace(proposal, columns=columns.exclude(dict.fromkeys(named, "it repeats the label")))


def _split_words(name: str) -> list[str]:
    """Return the words of a column's name, in lower case.

    >>> _split_words("activityID"), _split_words("Label_no")
    (['activity', 'id'], ['label', 'no'])
    """
    return re.split(r"[\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).casefold())


def _propose_file_settings(
    found: FoundFiles, files: Sequence[Path]
) -> tuple[dict[str, Any], list[str]]:
    """Return the options that select and open the files, and notes about them."""
    suffix = _make_suffix_pattern(found.files[0])
    settings: dict[str, Any] = found.make_patterns(found.has_subfolders, suffix)
    notes = []
    if any(get_original_path(path) != path for path in found.files):
        settings["rotated"] = True
        notes.append(f"`rotated` adds older and packed files, such as NAME{suffix}.2.gz.")
    # A rotated log may have its header only in its oldest file, which then supplies the names.
    width = 0
    names = None
    # The largest file decides, since small ones beside it can be lists of labels or people.
    for path in sorted(files, key=os.path.getsize, reverse=True):
        if names and (width or "rotated" not in settings):
            break
        try:
            names = open_table(path, Csv()).names
        except MissingNamesError as error:
            width = width or error.width
        except DataError:
            continue  # reported when the files are read
    if width and names is None:
        settings["names"] = [f"column{number}" for number in range(1, width + 1)]
        notes.append("The files have no names of columns: put your own into `names`.")
    elif names is not None and len(names) == width and "rotated" in settings:
        settings["names"] = names
    return settings, notes


def _group_by_device(found: FoundFiles, files: Sequence[Path]) -> list[list[Path]]:
    groups: dict[str, list[Path]] = {}
    for file in files:
        device = file.relative_to(found.root).parts[0] if found.devices else ""
        groups.setdefault(device, []).append(file)
    return [*groups.values()]


def _propose_target(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile]
) -> ReaderProposal:
    """Add the target and the task, and a question if the columns allow several choices."""
    columns = proposal.columns
    assert columns is not None
    is_long = "long" in proposal.settings
    if found.target is not None:
        return _accept_target(found, proposal, tables, found.target)
    if is_long and found.task in (None, "reconstruction"):
        # No sensor is a label unless the user says so.
        proposal = replace(proposal, columns=replace(columns, classes={}), task="reconstruction")
        if found.task is not None:
            return proposal
        question = f"Which sensor is to be predicted: {join_names(columns.features, 6)}?"
        return _add_question(proposal, question, columns.features)
    if found.task == "regression":
        proposal = replace(proposal, task="regression", target=columns.regression_target)
        if proposal.target in (None, *REGRESSION_TARGET_NAMES):
            return proposal
        return _add_question(proposal, f"Is `{proposal.target}` the target?", columns.features)
    if found.task not in (None, "classification"):
        return replace(proposal, task=found.task)
    label = columns.label
    sensors = [] if label is None else find_sensor_words(tables, [*columns.classes])
    if label is None or label.casefold() not in LABEL_COLUMN_NAMES:
        return _propose_label(found, proposal, tables, sensors)
    proposal = replace(proposal, task="classification", target=label)
    class_count = len(columns.classes[label])
    has_numbers = label not in columns.categorical_columns
    may_be_reading = has_numbers and label.casefold() not in _CLASS_COLUMN_NAMES
    if label in sensors:
        question = f"Is `{label}` the label, as assumed? It seems to name sensors, not classes."
    elif may_be_reading and class_count > MAX_NUMBERED_CLASSES and found.task is None:
        question = f"Is `{label}` the label, as assumed? It has {class_count:,} different numbers."
    else:
        return proposal
    return _add_question(proposal, question, columns.features)


def _propose_label(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile], sensors: Sequence[str]
) -> ReaderProposal:
    """Propose the label of a table in which no column has a label's name, apart from `sensors`."""
    columns = proposal.columns
    assert columns is not None
    words = [name for name in columns.classes if columns.label is not None]
    words = [name for name in words if name not in sensors]
    numbered = _find_numbered_classes(tables, columns) if len(columns.features) > 1 else {}
    for axis in find_axis_columns(columns.features):
        numbered.pop(axis, None)
    candidates = [name for name in columns.features if name in (*words, *numbered)]
    last_column = [None, *columns.features][-1]
    label = last_column if last_column in candidates else [None, *words][-1]
    if label is None and found.task == "classification":
        label = [None, *sensors, *candidates][-1]
    if label in numbered:
        columns = replace(columns, classes={**columns.classes, label: numbered[label]})
    task = found.task or ("reconstruction" if label is None else "classification")
    proposal = replace(proposal, columns=columns, task=task, target=label)
    if words == [label] and (label == last_column or not numbered):
        return proposal
    if candidates:
        question = f"Which column is the label: {join_names(candidates, 6)}, or none?"
    elif sensors:
        question = f"What is to be predicted? `{sensors[0]}` seems to name sensors, not classes."
    else:
        return proposal
    return _add_question(proposal, question, columns.features)


def _add_question(
    proposal: ReaderProposal, question: str, choices: Sequence[str]
) -> ReaderProposal:
    return replace(proposal, question=f"{question} {_TARGET_REMEDY}", target_choices=choices)


def _accept_target(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile], wanted: str
) -> ReaderProposal:
    """Add the target that the user has named; words and a few whole numbers are classes."""
    columns = proposal.columns
    assert columns is not None
    names = [*columns.features, *columns.excluded]
    option = "--target" if found.horizon is None else "--forecast"
    position = find_column_positions([wanted], names)[0]
    if position == ABSENT_COLUMN:
        kind = "sensor" if "long" in proposal.settings else "column"
        raise ConfigError(
            option, f"there is no {kind} {wanted!r}", f"There are {join_names(names, 30)}."
        )
    if found.task not in (None, "classification", "regression"):
        raise ConfigError(option, f"{found.task} has no target", "Leave out one of them.")
    target = names[position]
    numbered = _find_numbered_classes(tables, replace(columns, features=[target]))
    columns = replace(columns, classes={**columns.classes, **numbered})
    # The whole numbers of a forecast are counts, unless the user says otherwise.
    has_classes = target in columns.classes and found.horizon is None
    has_classes |= bool(is_word_column_in_files(tables, target))
    task = found.task or ("classification" if has_classes else "regression")
    return replace(proposal, columns=columns, task=task, target=target)


def _find_numbered_classes(tables: Sequence[CsvFile], columns: ColumnRoles) -> dict[str, list[str]]:
    """Return the values of each feature that has only a few whole numbers, in all rows."""
    values: dict[str, set[float]] = {}
    for name in columns.features:
        cells = {*collect_sample_cells(tables, name)}
        if len(cells) <= 2 * MAX_NUMBERED_CLASSES and name not in columns.classes:
            filled = [cell for cell in cells if not is_missing(cell, in_numbers=True)]
            if filled and all(map(_WHOLE_NUMBER_PATTERN.fullmatch, filled)):
                values[name] = set()
    row_count = 0
    # The first rows do not suffice: a recording's label can be the same in thousands of them.
    for table in tables if values else ():
        with suppress(DataError):  # reported when the files are read
            for block in table.read_blocks(TableColumns([*values], {})):
                row_count += len(block.rows)
                for seen, column in zip(values.values(), block.rows.T, strict=True):
                    if len(seen) <= MAX_NUMBERED_CLASSES:
                        seen.update(np.unique(column[np.isfinite(column)]).tolist())
    max_classes = min(MAX_NUMBERED_CLASSES, row_count // MIN_ROWS_PER_CLASS)
    return {
        name: [str(int(value)) for value in sorted(seen)]
        for name, seen in values.items()
        if 1 < len(seen) <= max_classes and all(map(float.is_integer, seen))
    }
