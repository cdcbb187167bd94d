"""Applies a model to files of tables, also while they grow, and to tables in a pipe."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from hierfl.config import Config
from hierfl.config.data_section import Csv, Dataset
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.readers.files import find_matching_files
from hierfl.learning.inference.alarms import add_alarms
from hierfl.learning.inference.base_predictor import BasePredictor, SampleScores
from hierfl.learning.inference.table_input import TableInput
from hierfl.learning.inference.unanswered_rows import UnansweredRows
from hierfl.log_names import get_format_suffix
from hierfl.numerics.buffers import Array
from hierfl.quoting import escape_unprintable
from hierfl.tables.anomaly_labels import locate_anomaly_label, parse_anomaly_labels
from hierfl.tables.columns import TableColumns
from hierfl.tables.csv_file import (
    ColumnGroups,
    CsvFile,
    CsvRowBlock,
    warn_once_per_folder,
)
from hierfl.tables.long_table import WideTableSource
from hierfl.tables.series import TimeSeriesIndex
from hierfl.tables.table_files import TABLE_SUFFIXES, TEXT_SUFFIXES, is_csv_text
from hierfl.tables.time_cells import format_time_cell

log = logging.getLogger(__name__)

STDIN_PATH = Path("-")
"""Stands for the rows of a table on standard input."""

FOLLOW_POLL_INTERVAL_S = 0.5
"""The seconds between two checks of followed files for new data."""

MAX_DIALECT_FILES = 10
"""The number of a device's newest files from which its CSV dialect is taken."""

FileScores = Iterator[tuple[str, SampleScores]]
"""The name of a file, and the scores of its next samples."""


def check_files_exist(paths: Sequence[Path]) -> None:
    """Raise a ConfigError if a file does not exist."""
    for path in paths:
        if path != STDIN_PATH and not path.exists():
            raise ConfigError("FILE", f"{path} does not exist")


def are_table_files(paths: Sequence[Path]) -> bool:
    """Return whether every path is standard input or has a suffix that tables can have."""
    suffixes = (*TABLE_SUFFIXES, *TEXT_SUFFIXES)
    return all(path == STDIN_PATH or get_format_suffix(path) in suffixes for path in paths)


def add_device_dialect(config: Config, name: str, facts: Facts) -> Config:
    """Return a configuration whose CSV settings have the dialect of a device's newest files.

    Args:
        config: the configuration; returned unchanged if no such file is on this machine.
        name: the device.
        facts: the facts about the data.
    """
    settings = config.data.dataset.csv
    files = list[CsvFile]()
    root = config.data_root(name) if name in config.tree.roles else None
    if settings is None or settings.long is not None or root is None:
        return config
    with suppress(DataError, OSError):
        oldest_first = sorted(find_matching_files(root, settings.files), key=os.path.getmtime)
        for path in reversed(oldest_first[-MAX_DIALECT_FILES:]):
            if not is_csv_text(path, settings):
                continue
            with suppress(DataError):
                file = CsvFile(path, settings.of_device(name))
                file.resolve_decimal_sign(TableColumns.from_facts(facts))
                files.append(file)
    if not files:
        return config
    dialect = files[0].dialect
    decimal_signs = (
        file.dialect.decimal for file in files if file.dialect.separator == dialect.separator
    )
    overrides: dict[str, object] = {
        "delimiter": dialect.separator,
        "decimal": next(filter(None, decimal_signs), None),
    }
    if all(file.names == files[0].names for file in files):
        overrides |= {"names": tuple(files[0].names)}
    overrides |= (
        {"columns": settings.of_device(name).columns} if name in (settings.columns or {}) else {}
    )
    data = config.data.model_copy(
        update={"dataset": Dataset(csv=settings.model_copy(update=overrides))}
    )
    return config.model_copy(update={"data": data})


class CsvScorer:
    """Applies a model to the rows of tables, in any of their containers.

    Args:
        model: the model.
        settings: the settings of the run's CSV reader. New files may have another dialect; the
            settings supply what a file leaves open, such as the column names after `tail`.
        adds_labels: whether the scores get `label`; see `parse_anomaly_labels`.
        load_newest: returns the model for rows that have just been read, if it can change; see
            `BasePredictor.check_same_inputs`.
    """

    def __init__(
        self,
        model: BasePredictor,
        settings: Csv,
        adds_labels: bool = False,
        load_newest: Callable[[], BasePredictor] | None = None,
    ) -> None:
        self._adds_labels = adds_labels
        self._model = model
        self._load_newest = load_newest or (lambda: model)
        self._columns = model.columns  # open files stay with them when the model changes
        self._decimal = settings.decimal
        self._settings = settings.model_copy(
            update={"target": None, "features": model.facts.sources, "decimal": None}
        )
        self._series = TimeSeriesIndex(settings, model.window if model.window > 1 else None)
        self._earlier_rows = np.zeros((0, len(model.columns.names)))
        self._was_missing = np.isnan(self._earlier_rows)  # before they were filled in
        self._cycle_times = np.zeros(0)
        self._input = TableInput(self._settings, self._select_columns)
        self._has_times: bool | None = None
        self._last_lines: dict[Path, int] = {}
        self._unanswered = UnansweredRows(
            model.columns, model.window, allows_nan=settings.fills_with_mean
        )
        self._reported_unanswered = 0
        self._reported_checks = {""}

    def score_files(self, paths: Sequence[Path], follow: bool) -> FileScores:
        """Yield the model's outputs for files or standard input; `follow` awaits new rows."""
        files = [path for path in paths if path != STDIN_PATH]
        read = self._input.read_new_blocks if follow else self._input.read_blocks
        while True:
            yield from self._score_blocks(read(files))
            if STDIN_PATH in paths:
                for blocks in self._input.read_stdin(follow):
                    scored = self._score_blocks(blocks)
                    yield from ((str(STDIN_PATH), scores) for _, scores in scored)
                    if follow:
                        self._report_unanswered_rows(is_last=False)
            self._report_unanswered_rows(is_last=not follow or STDIN_PATH in paths)
            if not follow or STDIN_PATH in paths:
                return
            time.sleep(FOLLOW_POLL_INTERVAL_S)

    def _report_unanswered_rows(self, is_last: bool) -> None:
        """Warn about rows without an answer; while more can come, when their number has doubled."""
        count = self._unanswered.count
        is_due = is_last or count >= max(2 * self._reported_unanswered, self._model.window - 1)
        if is_due and count > self._reported_unanswered:
            self._reported_unanswered = count
            log.warning("%s", escape_unprintable(self._unanswered.describe()))

    def _select_columns(self, file: CsvFile) -> tuple[TableColumns, ColumnGroups]:
        """Return what is read of a new file."""
        is_given = self._decimal == self._settings.delimiter  # a topology may give only the comma
        if is_given or file.dialect.separator == self._settings.delimiter:
            file.default_decimal = self._decimal
        file.has_decimal_commas = self._decimal == ","
        file.locate_columns(self._columns.names)
        if isinstance(file.source, WideTableSource) and (count := file.source.count_outage_rows()):
            warn_once_per_folder(
                file.path,
                f"{count:,} rows have no reading of any input (an outage), so answers there are "
                "from earlier readings",
            )
        texts = self._series.select_columns(file, file.names, file.sample_cells)
        label = locate_anomaly_label(self._settings, file.names) if self._adds_labels else []
        return self._columns, [*texts, label]

    def _update_model(self) -> None:
        """Change to the newest model, whose first windows reach back into the earlier rows."""
        model = self._load_newest()
        if model is not self._model:
            self._earlier_rows = model.columns.convert_rows(self._earlier_rows, self._model.columns)
            self._unanswered.set_columns(model.columns)
            self._model = model

    def _convert_rows(self, block: CsvRowBlock) -> Array:
        return self._model.columns.convert_rows(block.rows, self._columns)

    def _score_blocks(self, blocks: Iterable[CsvRowBlock]) -> FileScores:
        """Yield the scores of some rows; an input can begin in earlier ones, and in other files."""
        if not self._model.needs_earlier_rows:
            for block in blocks:
                self._update_model()
                yield self._score_block(block, self._convert_rows(block), 0, np.zeros(0))
        elif blocks := [*blocks]:
            self._update_model()
            if self._settings.class_from is not None:
                self._forget_replaced_recordings(blocks)
            rows = np.concatenate([self._earlier_rows, *map(self._convert_rows, blocks)])
            for block in blocks:
                self._series.add_rows(block.path, *block.texts[:-1])
            is_missing = np.vstack([self._was_missing, *(np.isnan(block.rows) for block in blocks)])
            is_one_file = all(block.path == blocks[0].path for block in blocks)
            source = blocks[0].path if is_one_file else Path("the files")
            is_silent = self._model.find_silent_rows(
                is_missing, self._columns.names, self._series, source
            )
            self._model.fill_missing_cells(rows, self._series)
            previous_rows = self._model.link_rows(rows, self._series, is_silent)
            self._cycle_times = self._series.compute_cycle_times()
            self._model.checker.check_time_steps(self._series.iter_time_steps())
            if self._model.window > 1 and self._series.skipped_check not in self._reported_checks:
                self._reported_checks.add(self._series.skipped_check)
                log.warning("%s", self._series.skipped_check)
            start = len(self._earlier_rows)
            forecast_times = self._model.compute_forecast_times(self._series, previous_rows)
            for block in blocks:
                file, scores = self._score_block(block, rows, start, previous_rows)
                end = start + len(block.rows)
                if self._has_times:
                    scores |= {name: times[start:end] for name, times in forecast_times.items()}
                yield file, scores
                start = end
            # Keep only the rows that later windows can reach, so that memory stays bounded.
            needed = self._series.find_latest_rows(
                2 * self._model.reach + 20 + (self._settings.max_gap or 0)
            )
            self._series.keep_rows(needed)
            self._earlier_rows = rows[needed]
            self._was_missing = is_missing[needed]

    def _forget_replaced_recordings(self, blocks: Sequence[CsvRowBlock]) -> None:
        """Drop the earlier rows of each file that is read from its start again."""
        for block in blocks:
            if not len(block.lines):
                continue
            if block.lines[0] <= self._last_lines.get(block.path, 0):
                others = self._series.find_rows_of_other_files(block.path)
                self._series.keep_rows(others)
                self._earlier_rows = self._earlier_rows[others]
                self._was_missing = self._was_missing[others]
            self._last_lines[block.path] = block.lines[-1]

    def _score_block(
        self, block: CsvRowBlock, rows: Array, start: int, previous_rows: Array
    ) -> tuple[str, SampleScores]:
        """Return the file of a block that begins at `rows[start]`, and its scores and times."""
        chosen = start + np.arange(len(block.rows))
        scores = self._model.score_rows(
            rows, chosen, previous_rows, str(block.path), self._cycle_times
        )
        self._unanswered.add_rows(rows, chosen, previous_rows)
        if self._has_times is None:  # all files get the columns of the first
            self._has_times = any(block.texts[0]) and "time" not in scores
        scores = add_alarms(scores, self._model.threshold)
        if self._adds_labels:
            scores["label"] = parse_anomaly_labels(block.texts[-1], self._settings)
        if self._has_times:
            scores["time"] = np.array([*map(format_time_cell, block.texts[0])], object)
        return str(block.path), scores
