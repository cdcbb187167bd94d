"""Recognizes labelled recordings for `hierfl init`, and proposes their windows and their model.

Tables are recordings if each file has a class, or if their rows are quickly sampled signals whose
target changes slowly.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, groupby
from pathlib import Path
from statistics import median

import numpy as np

from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.readers.base import FoundFiles, ReaderProposal
from hierfl.learning.data.readers.file_classes import (
    are_numbered_names,
    describe_class_rule,
    find_name_rules,
    is_class_rule,
    list_classes,
    parse_file_class,
)
from hierfl.numerics.buffers import Array
from hierfl.scaffold.proposals.column_roles import ROW_NUMBER_REASON
from hierfl.scaffold.proposals.row_order import (
    are_labelled_signals,
    is_clock,
    is_smooth,
    oscillates,
    probe_columns,
)
from hierfl.scaffold.proposals.series_proposal import propose_trend_windows
from hierfl.tables.cells import is_missing, parse_number_any_decimal
from hierfl.tables.csv_file import CsvFile, collect_sample_cells
from hierfl.tables.gaps import USUAL_MAX_GAP
from hierfl.tables.time_columns import find_time_columns, parse_time_columns
from hierfl.units import format_count, join_names

USUAL_WINDOW = 100
"""The rows of a proposed window, if the recordings are twice as long."""

MAX_WHOLE_RECORDING = 256
"""Many equally long recordings of at most so many rows, such as gestures, are one window each."""

MIN_WHOLE_RECORDINGS = 10
"""How many recordings each class needs, for each recording to become one window."""

MIN_RUN_ROWS = 20
"""A label changes seldom if each class usually lasts for this many rows."""

MIN_WINDOWS = 2000
"""With few rows, windows overlap by more than half, so that there are about this many."""

MIN_LOG_STEP_S = 10.0
"""Files with rows this far apart are a device's log, and no recordings."""

MAX_SIGNAL_COLUMNS = 100
"""A wider table without times has features that were computed from windows, not signals."""

MAX_UNBALANCED_RATIO = 3
"""If a class has more than so many times the rows of another, `loss.balance` is proposed."""

_CLOCK_PATTERN = re.compile(
    r"t|ts|ms|millis|micros|(t|sec(ond)?s?|elapsed)[\W_].*|sec(ond)?s?|.*time(stamp)?([\W_].*)?",
    re.IGNORECASE,
)
_COUNTER_PATTERN = re.compile(r"(sample|frame|step|tick|seq)s?|n|i|idx", re.IGNORECASE)
_SERIES_PATTERN = re.compile(
    r"(subject|user|person|participant|patient|volunteer|recording|session|trial)[\W_]?(id|no)?",
    re.IGNORECASE,
)
_ACTIVITY_PATTERN = re.compile(
    r"(activity|gesture|action|motion|exercise|condition|fault)[\W_]?(id|name|label)?",
    re.IGNORECASE,
)
_NUMBERED_FOLDER_PATTERN = re.compile(r"\D*\d{1,3}")
_NUMBERED_CLASS_PATTERN = re.compile(
    r"(class|label|activity|gesture|action|exercise|fault)?[\W_]?\d{1,3}", re.IGNORECASE
)

TargetProposer = Callable[[FoundFiles, ReaderProposal, Sequence[CsvFile]], ReaderProposal]
"""Adds the target column and the task to a proposal."""

RunLengths = Mapping[str, Sequence[int]]
"""For each class, the number of rows of each uninterrupted occurrence."""


@dataclass(frozen=True)
class _RowTiming:
    """The spacing in time of the rows of a table, estimated from its first rows.

    Attributes:
        is_regular: whether most steps between rows are about equal; None without a column of times.
        step_s: the usual step in seconds; None if its unit is not known.
        gap_share: the share of steps that the reader takes for gaps.
        is_unordered: whether the times often go back.
    """

    is_regular: bool | None = None
    step_s: float | None = None
    gap_share: float = 0.0
    is_unordered: bool = False

    @property
    def is_log(self) -> bool:
        """Whether the rows are too far apart for a recording."""
        return self.step_s is not None and self.step_s >= MIN_LOG_STEP_S


def may_have_class_folders(found: FoundFiles) -> bool:
    """Return whether the names of the files' folders, and the user's choices, allow classes."""
    if found.target is not None:
        return found.target == "folder"
    names = list_classes(found.files, "folder")
    if not names or any(
        file.parent in (found.root, found.root / found.train) for file in found.files
    ):
        return False
    if found.task is not None:
        return found.task == "classification"
    return not are_numbered_names(names) and not any(map(str.isdecimal, names))


def propose_recordings(
    found: FoundFiles,
    proposal: ReaderProposal,
    tables: Sequence[CsvFile],
    propose_target: TargetProposer,
) -> ReaderProposal:
    """Return a proposal with its target, and with windows if the tables are labelled recordings.

    Args:
        found: the files, and the user's choices.
        proposal: the proposal so far, with the roles of the columns.
        tables: the training files.
        propose_target: chooses a column as the target.

    Raises:
        ConfigError: if `found.target` is no column, and gives the files no classes.
    """
    assert proposal.columns is not None
    if proposal.columns.text_columns or "long" in proposal.settings:
        return propose_target(found, proposal, tables)
    # Another table, such as a list of the people, is no recording; reading it gives a warning.
    features = proposal.columns.features
    tables = [
        table for table in tables if ABSENT_COLUMN not in map(table.index.place, features)
    ] or tables
    largest = max(tables, key=lambda table: len(table.sample_cells[0]))
    sampling = _measure_sampling(largest)
    files = [table.path for table in tables]
    if (
        (rule := found.target)
        and is_class_rule(rule)
        and largest.index.place(rule) == ABSENT_COLUMN
    ):
        if not list_classes(files, rule) or found.task not in (None, "classification"):
            raise ConfigError(
                "--target",
                f"{rule} gives these files no classes for a classification",
                "Give a column, folder, name, or name:N for the Nth part of the files' names.",
            )
        return _propose_file_classes(proposal, tables, sampling, rule)

    if found.target is None and (activity := _find_activity_column(found, proposal, tables)):
        labelled = propose_target(
            replace(found, target=activity, task="classification"), proposal, tables
        )
        if lasting := _propose_lasting_label(labelled, tables, sampling):
            return lasting
    proposal = propose_target(found, proposal, tables)
    if proposal.target is not None:
        if proposal.task == "classification":
            return _propose_lasting_label(proposal, tables, sampling) or proposal
        if sampling.is_unordered or proposal.task != "regression":
            return proposal
        windowed = _propose_signal_regression(proposal, tables, sampling)
        return windowed or propose_trend_windows(proposal, tables)
    if found.task not in (None, "classification"):
        return proposal
    return _propose_classes_of_unlabelled_files(found, proposal, tables, sampling)


def _find_activity_column(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile]
) -> str | None:
    """Return the only column with a name such as `activity`, which may be constant in each file."""
    assert proposal.columns is not None
    if found.task not in (None, "classification"):
        return None
    names = [*proposal.columns.features, *proposal.columns.excluded]
    candidates = [name for name in names if _ACTIVITY_PATTERN.fullmatch(name)]
    is_in_all = all(
        table.index.place(name) != ABSENT_COLUMN for name in candidates for table in tables
    )
    has_other_label = (proposal.columns.label or "").casefold() in ("label", "class", "target")
    return candidates[0] if len(candidates) == 1 and is_in_all and not has_other_label else None


def _propose_lasting_label(
    proposal: ReaderProposal, tables: Sequence[CsvFile], sampling: _RowTiming
) -> ReaderProposal | None:
    """Return a proposal for a label that lasts for many rows; None if the label changes often.

    The proposal gets windows if the rows are recorded signals, and otherwise a note on how to set
    windows by hand.
    """
    label = proposal.target
    assert label is not None and proposal.columns is not None
    if sampling.is_unordered:
        return None
    runs = _measure_label_runs(tables, label)
    # A rare, short class does not decide; its rows are reported as unused when they are read.
    lasting = {name: rows for name, rows in runs.items() if median(rows) >= MIN_RUN_ROWS}
    if len(lasting) < 2 or sum(chain(*lasting.values())) < 0.99 * sum(chain(*runs.values())):
        return None
    columns = replace(proposal.columns, classes={**proposal.columns.classes, label: sorted(runs)})
    proposal = replace(proposal, columns=columns)
    numbers = _list_numeric_inputs(proposal)
    window, stride = _choose_window(lasting)
    if not sampling.is_log and (
        sampling.is_regular
        or (
            len(numbers) <= MAX_SIGNAL_COLUMNS
            and are_labelled_signals(probe_columns(tables, numbers, [label]), label)
        )
    ):
        if stride < window:  # otherwise each occurrence is one window
            proposal = replace(proposal, settings={**proposal.settings, "transitions": True})
        return _add_windows(proposal, tables, sampling, lasting)
    note = (
        f"Each row is classified alone. If only the course of the rows shows `{label}`, set "
        f"`window: {window}` and `stride: {stride}` here, and `model: signal`."
    )
    return replace(proposal, notes=[*proposal.notes, note])


def _propose_signal_regression(
    proposal: ReaderProposal, tables: Sequence[CsvFile], sampling: _RowTiming
) -> ReaderProposal | None:
    """Add windows if most inputs oscillate while the target, such as a load, is slow; else None."""
    target = proposal.target
    assert target is not None
    numbers = _list_numeric_inputs(proposal)
    if sampling.is_log or len(numbers) > MAX_SIGNAL_COLUMNS:
        return None
    probes = probe_columns(tables, [target, *numbers])
    values = [probe[target] for probe in probes]
    is_slow = is_smooth(values, 0.95) or not any(np.ptp(piece) for piece in values)
    signals = sum(oscillates([probe[name] for probe in probes]) for name in numbers)
    if not is_slow or oscillates(values) or 2 * signals < max(1, len(numbers)):
        return None
    lengths = [*filter(None, map(count_table_rows, tables))]
    proposal = _add_windows(proposal, tables, sampling, {target: lengths})
    # Noise in the inputs would pull the predicted values towards their mean.
    return replace(proposal, data={**proposal.data, "horizon": 0}, model={"signal": {"noise": 0}})


def _list_numeric_inputs(proposal: ReaderProposal) -> list[str]:
    assert proposal.columns is not None
    others = (proposal.target, *proposal.columns.categorical_columns)
    return [name for name in proposal.columns.features if name not in others]


def _propose_classes_of_unlabelled_files(
    found: FoundFiles, proposal: ReaderProposal, tables: Sequence[CsvFile], sampling: _RowTiming
) -> ReaderProposal:
    """Take classes from the folders or the names of tables without a label, or ask about them."""
    files = [table.path for table in tables]
    in_folders = may_have_class_folders(replace(found, files=files))
    rules = ["folder"] if in_folders else find_name_rules(files)
    is_log = sampling.is_log
    if not rules:
        is_open = found.task is None and not is_log and not proposal.question
        return _ask_about_folders(found, proposal, files) if is_open else proposal
    classes = join_names(list_classes(files, rules[0]), 3)
    has_several_files = min(Counter(parse_file_class(f, rules[0]) for f in files).values()) > 1
    may_be_devices = in_folders and any(file.parent.parent == found.root for file in files)
    are_recordings = not is_log and (has_several_files or sampling.is_regular or not may_be_devices)
    if found.task is None and not are_recordings:
        if is_log or proposal.question:
            note = f"If {classes} are classes to predict, run init with --target {rules[0]}."
            return replace(proposal, notes=[*proposal.notes, note])
        question = (
            f"Are {classes} devices, as assumed, or classes? Choose with --task reconstruction, "
            "or --target folder."
        )
        return replace(proposal, question=question, target_choices=rules)

    question = ""
    if len(rules) > 1:
        choices = (
            f"--target {rule} ({join_names(list_classes(files, rule), 3)})" for rule in rules
        )
        question = f"Which are the classes? Choose with {', or '.join(choices)}."
    elif may_be_devices and found.task is None:
        question = (
            f"Are {classes} classes, as assumed, or devices? Choose with --target folder, or "
            "--task reconstruction."
        )
    proposal = _propose_file_classes(proposal, tables, sampling, rules[0])
    return replace(proposal, question=question, target_choices=rules if question else ())


def _ask_about_folders(
    found: FoundFiles, proposal: ReaderProposal, files: Sequence[Path]
) -> ReaderProposal:
    """Ask whether folders are classes that have numbers, such as `fault2`, or files beside them.

    `pi-2` at the top is a device.
    """
    files = [file for file in files if file.parent != found.root]
    names = list_classes(files, "folder")
    is_at_top = any(found.root in (file.parent, file.parent.parent) for file in files)
    pattern = _NUMBERED_CLASS_PATTERN if is_at_top else _NUMBERED_FOLDER_PATTERN
    are_numbered = bool(names) and all(map(pattern.fullmatch, names))
    if not (are_numbered or may_have_class_folders(replace(found, files=files))):
        return proposal
    question = (
        f"Are the folders {join_names(names, 3)} classes? Choose with --target folder, or --task "
        "reconstruction."
    )
    return replace(proposal, question=question, target_choices=["folder"])


def _propose_file_classes(
    proposal: ReaderProposal, tables: Sequence[CsvFile], sampling: _RowTiming, rule: str
) -> ReaderProposal:
    """Return the proposal for recordings whose class follows from their file's name or folder."""
    assert proposal.columns is not None
    runs: dict[str, list[int]] = {}
    for table in tables:
        if rows := count_table_rows(table):
            runs.setdefault(parse_file_class(table.path, rule), []).append(rows)
    if not runs:
        raise DataError(f"{tables[0].path}: no file has rows that can be read")
    # A column of words may repeat the class, and would give the answer away.
    words = dict.fromkeys(proposal.columns.categorical_columns, "it may name the class")
    columns = replace(proposal.columns.exclude(words), classes={})
    proposal = replace(
        proposal,
        settings={**proposal.settings, "class_from": rule},
        columns=columns,
        task="classification",
        target=rule,
    )
    proposal = _add_windows(proposal, tables, sampling, runs)
    assert proposal.columns is not None
    features = proposal.columns.features
    window = format_count(proposal.data["window"], "row")
    subject = f"{describe_class_rule(rule)} ({join_names(sorted(runs), 6)})"
    return replace(
        proposal,
        summary=f"predict {subject} from {format_count(len(features), 'column')} "
        f"({join_names(features, 6)}), in windows of {window}",
        notes=[f"Each file is a recording, whose class is {subject}.", *proposal.notes],
    )


def _add_windows(
    proposal: ReaderProposal, tables: Sequence[CsvFile], sampling: _RowTiming, runs: RunLengths
) -> ReaderProposal:
    """Add the window, the stride and the model; leave out clocks and names of people."""
    columns = proposal.columns
    assert columns is not None
    settings = dict(proposal.settings)
    window, stride = _choose_window(runs)
    notes = [f"A sample is {format_count(window, 'row')} of one recording."]
    sections = {**proposal.sections, "algorithm": {"weight_decay": 1.0}}
    totals = [*map(sum, runs.values())]
    if max(totals) > MAX_UNBALANCED_RATIO * min(totals):
        sections["loss"] = {"balance": True}
        notes.append("With `loss.balance`, rare classes count as much as frequent ones.")
    others = [name for name in (*columns.features, *columns.excluded) if name != proposal.target]
    numbers = _list_numeric_inputs(proposal)
    probes = probe_columns(tables, numbers)
    clocks = [
        name
        for name in numbers
        if _is_counter_column(name, tables)
        or (len(numbers) > 1 and is_clock([probe[name] for probe in probes]))
    ]
    reasons = dict.fromkeys(clocks, ROW_NUMBER_REASON)
    series = [
        name
        for name in others
        if _SERIES_PATTERN.fullmatch(name)
        and all(table.index.place(name) != ABSENT_COLUMN for table in tables)
    ]
    if series:
        settings["series"] = series
        reasons |= dict.fromkeys(series, "it tells the recordings apart")
    elif sampling.gap_share * window > 0.5:
        settings["series"] = []
        notes.append("Rows come in bursts, so `series: []` lets windows span gaps.")
    return replace(
        proposal,
        settings=settings,
        columns=columns.exclude(reasons),
        data={**proposal.data, "window": window, "stride": stride},
        model="signal",
        sections=sections,
        notes=[*proposal.notes, *notes],
    )


def _choose_window(runs: RunLengths) -> tuple[int, int]:
    """Return the rows of a window and its stride, so that most occurrences have several windows."""
    lengths = [*chain(*runs.values())]
    are_many = min(map(len, runs.values())) >= MIN_WHOLE_RECORDINGS
    if are_many and min(lengths) == max(lengths) <= MAX_WHOLE_RECORDING:
        return lengths[0], lengths[0]
    shortest = int(min(median(rows) for rows in runs.values()))
    window = max(1, min(USUAL_WINDOW, shortest // 2))
    return window, max(1, min(window // 2, sum(lengths) // MIN_WINDOWS))


def _parse_numbers(cells: Sequence[str]) -> Array:
    """Return the number in each cell, float64 [n]; NaN if it has none."""
    return np.array([parse_number_any_decimal(cell) for cell in cells], np.float64)


def _measure_sampling(table: CsvFile) -> _RowTiming:
    """Inspect a table's timestamps, or else a column with a name such as `time_ms`."""
    times = np.zeros(0)
    if positions := find_time_columns(table.sample_cells, table.names):
        times = parse_time_columns(table.sample_cells, positions)
    is_in_seconds = np.isfinite(times).sum() > 1
    if not is_in_seconds:
        clock = next((name for name in table.names if _CLOCK_PATTERN.fullmatch(name)), None)
        if clock is None or not _is_counter_column(clock, [table]):
            return _RowTiming()
        times = _parse_numbers(collect_sample_cells([table], clock))
    steps = np.diff(times[np.isfinite(times)])
    forward = steps[steps > 0]
    if 4 * (steps < 0).sum() > len(forward):
        return _RowTiming(is_regular=False, is_unordered=True)
    if 100 * len(forward) <= len(steps):  # the clock is too coarse, such as a date or the minute
        return _RowTiming()
    step = float(np.median(forward))
    is_regular = bool((abs(forward - step) <= step / 2).mean() >= 0.8)
    if not is_in_seconds:
        return _RowTiming(is_regular)
    return _RowTiming(is_regular, step, float((steps > (USUAL_MAX_GAP + 1.5) * step).mean()))


def _is_counter_column(name: str, tables: Sequence[CsvFile]) -> bool:
    """Return whether a column has the name of a clock or a counter, and nearly always increases."""
    if not (_CLOCK_PATTERN.fullmatch(name) or _COUNTER_PATTERN.fullmatch(name)):
        return False
    steps = np.diff(_parse_numbers(collect_sample_cells(tables[:1], name)))
    return bool((steps > 0).sum() > 9 * (steps < 0).sum())


def _measure_label_runs(tables: Sequence[CsvFile], label: str) -> RunLengths:
    runs: dict[str, list[int]] = {}
    for table in tables:
        for cell, length in _list_equal_cell_runs(table, label):
            if not is_missing(cell):
                runs.setdefault(cell.strip(), []).append(length)
    return runs


def count_table_rows(table: CsvFile) -> int:
    """Return the number of a table's rows; 0 for a damaged file."""
    with suppress(DataError):  # reported when the files are read
        return sum(len(cells[0]) for cells in table.read_cell_blocks())
    return 0


def _list_equal_cell_runs(table: CsvFile, name: str) -> list[tuple[str, int]]:
    """Return each stretch of equal cells in a column with its rows; [] for a damaged file."""
    with suppress(DataError):  # reported when the files are read
        position = table.locate_columns([name])[0]
        cells = chain.from_iterable(block[position] for block in table.read_cell_blocks())
        return [(cell, sum(1 for _ in same)) for cell, same in groupby(cells)]
    return []
