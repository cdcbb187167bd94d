"""Applies a model to the rows of tables, whatever computes it: PyTorch, or an ONNX runtime."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.datastats.facts import Facts
from hierfl.datastats.mismatches import name_numeric_inputs
from hierfl.datastats.name_matching import ABSENT_COLUMN, is_missing_value, match_column_names
from hierfl.errors import DataError
from hierfl.learning.inference.forecast_times import FORECAST_TIME_COLUMN, list_forecast_times
from hierfl.learning.inference.input_checker import IN_MEMORY_SOURCE, InputChecker
from hierfl.learning.inference.recent_past import RecentPast, link_usable_rows, select_links
from hierfl.numerics.buffers import Array
from hierfl.tables.columns import TableColumns, convert_durations, get_column_names, one_hot_encode
from hierfl.tables.csv_file import (
    DIALECT_SAMPLE_LINES,
    join_text_columns,
    warn_once_per_folder,
)
from hierfl.tables.dialect import find_column_positions
from hierfl.tables.gaps import IN_LONG_GAP, USUAL_MAX_GAP, find_long_silences
from hierfl.tables.missing_indicators import append_indicators, find_incomplete_columns
from hierfl.tables.series import TimeSeriesIndex, fill_series
from hierfl.tables.time_cycles import append_cycles
from hierfl.units import join_names

log = logging.getLogger(__name__)

SampleScores = dict[str, Array]
"""A model's outputs for n samples by name, such as class and probability: [n] each."""


class BasePredictor(ABC):
    """The base class for applying a trained model; its named outputs are called scores.

    Args:
        facts: the facts about the training data.
        csv_settings: the settings of the run's CSV reader, if the run has read CSV files.
        horizon: the value of `data.horizon`; if it is above 0, forecasts get their times.

    Attributes:
        columns: the table columns that the model needs.
        threshold: the reconstruction error above which a row is an anomaly, if known.
        recent_past: follows the readings that wander, if the model raises alarms on such.
        checker: warns of inputs that are unlike the training data.
    """

    def __init__(
        self, facts: Facts, csv_settings: Csv | None = None, horizon: int | None = None
    ) -> None:
        self._horizon = (horizon or 0) if facts.target_shape is not None else 0
        self.facts = facts
        self.csv_settings = csv_settings or Csv()
        self.threshold: float | None = None
        self.recent_past: RecentPast | None = None
        self.checker = InputChecker(facts)
        self.columns = TableColumns.from_facts(facts, self.csv_settings)
        self._indicated_columns = facts.indicated_columns
        self._known_incomplete = {*self._indicated_columns, *(self.csv_settings.optional or ())}
        self._reported_category_counts = {
            place: len(words.names) for place, words in self.columns.encoders.items()
        }

    @abstractmethod
    def score_array(self, inputs: Array) -> SampleScores:
        """Return the model's named outputs (scores) for raw, unstandardized table rows.

        Args:
            inputs: float64 [n, f], with the columns `facts.columns`, or [n, window, f].
        """

    @abstractmethod
    def score_unnamed_inputs(self, inputs: Any) -> SampleScores:
        """Return the model's named outputs (scores) for inputs [n, ...] without column names."""

    def check_same_inputs(self, other: BasePredictor) -> None:
        """Raise a DataError unless samples that were read for this model also suit `other`."""
        if self._describe_inputs() != other._describe_inputs():
            raise DataError("it has other inputs, so start this command again to use it")

    def _describe_inputs(self) -> tuple[object, ...]:
        columns = self.columns
        kinds = {name: type(columns.encoders.get(at)) for at, name in enumerate(columns.names)}
        # A device notes the dialect of its newest files in each of its models. Screening decides
        # which cells are readings, and leaves the form of the inputs as it is.
        settings = self.csv_settings.model_dump(
            exclude={"delimiter", "decimal", "names", "columns", "screening", "real_values"}
        )
        return self.facts.input_kind, kinds, self.window, settings

    def check_shape(self, shape: tuple[int, ...]) -> None:
        """Raise DataError if the model does not take inputs of this shape."""
        if self.facts.shape not in (None, shape):
            raise DataError(f"inputs have the shape {shape}; the model needs {self.facts.shape}")

    def scores(self, data: Any) -> SampleScores:
        """Return the model's outputs by name, such as class and probability, for new samples.

        Args:
            data: rows whose cells have names: a DataFrame of pandas or polars, or a row of it, a
                structured array, dicts, or a dict of columns. They are matched by name, and others
                are ignored. Or inputs [n, ...] without names, in the order of `facts.columns`.

        Raises:
            DataError: if the model has not learnt from samples like these.
        """
        facts = self.facts
        columns = _extract_columns(data)
        if isinstance(data, str | PathLike):
            raise DataError(f"{str(data)!r} is not a sample", "For files, use `hierfl predict`.")
        if isinstance(data, list) and columns is None and facts.columns:
            raise DataError(
                "rows in a list have no names",
                f"Use dicts, or an array with the columns {', '.join(facts.columns)}.",
            )
        if columns is None or not facts.columns:
            scores = self._score_unnamed_rows(data)
            self._check_unnamed_inputs(data)
            return scores
        columns = self._add_optional_columns(columns)
        positions = find_column_positions(facts.sources, [*columns])
        if ABSENT_COLUMN in positions:
            raise DataError(
                f"there is no column {facts.sources[positions.index(ABSENT_COLUMN)]!r}",
                f"There is {', '.join(columns)}.",
            )
        given = [*columns.values()]
        cells = [given[place] for place in positions]
        if not self.csv_settings.has_basic_rules:
            cells = [*map(convert_durations, cells)]
        is_row = all(np.ndim(cell) == 0 for cell in cells)
        if is_row:
            cells = [[cell] for cell in cells]
        rows = self.columns.encode_rows(cells, self.csv_settings)
        self._warn_of_short_past(len(rows))
        if self.csv_settings.padding and len(rows) < self.window:
            warn_once_per_folder(
                Path("the table"),
                f"it is taken for the start of a series; if it is not, pass {self.window} rows",
            )
        chosen = np.arange(len(rows))
        if not self.needs_earlier_rows or len(rows) < (1 if self._needs_times else 2):
            previous_rows = chosen if self.csv_settings.padding else np.full(len(rows), -1)
            return self.score_rows(rows, chosen, previous_rows)
        if is_row:
            columns = {name: [cell] for name, cell in columns.items()}
        series = self._index_series(columns, len(rows))
        source = Path("the table")
        is_silent = self.find_silent_rows(np.isnan(rows), self.columns.names, series, source)
        self.fill_missing_cells(rows, series)
        previous_rows = self.link_rows(rows, series, is_silent)
        self.checker.check_time_steps(series.iter_time_steps())
        scores = self.score_rows(rows, chosen, previous_rows, times=series.compute_cycle_times())
        return scores | self.compute_forecast_times(series, previous_rows)

    def compute_forecast_times(self, series: TimeSeriesIndex, previous_rows: Array) -> SampleScores:
        """Return the column `forecast_time` for all rows of `series`; {} without `data.horizon`."""
        if not self._horizon:
            return {}
        # The step from a padded row to itself is no time step.
        previous_rows = np.where(previous_rows == np.arange(len(previous_rows)), -1, previous_rows)
        times = list_forecast_times(
            series.timestamps, series.times, previous_rows, self._horizon, self.facts.time_step_s
        )
        return {FORECAST_TIME_COLUMN: times}

    def _add_optional_columns(self, columns: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a table in memory with missing values for the optional columns that it lacks."""
        optional = self.csv_settings.optional or ()
        known = max(find_column_positions(self.facts.sources, [*columns]))
        if not optional or known == ABSENT_COLUMN:
            return columns
        blank = np.full(np.shape([*columns.values()][known]), np.nan).tolist()
        places = zip(optional, find_column_positions(optional, [*columns]), strict=True)
        return {**columns, **{name: blank for name, at in places if at == ABSENT_COLUMN}}

    def _score_unnamed_rows(self, inputs: Any) -> SampleScores:
        """Return `score_unnamed_inputs`; readings that wander are taken for one series."""
        scores = self.score_unnamed_inputs(inputs)  # which checks them
        if self.recent_past is None:
            return scores
        rows = np.asarray(
            inputs.detach().cpu() if hasattr(inputs, "detach") else inputs, np.float64
        )
        self._warn_of_short_past(len(rows))
        previous = np.arange(len(rows)) - 1
        return self.recent_past.score_rows(rows, previous, self.score_array, self.facts.columns)

    def _warn_of_short_past(self, count: int) -> None:
        if self.recent_past and count < self.reach:
            warn_once_per_folder(
                Path("the table"),
                f"the model judges readings against their recent past: pass the last {self.reach} "
                "rows, or train with evaluate.recent_rows: null",
            )

    def _check_unnamed_inputs(self, inputs: Any) -> None:
        """Compare an array or a tensor [n, ..., f] with the training data."""
        if self.facts.profile is None or getattr(inputs, "shape", ())[1:] != self.facts.shape:
            return
        if self.facts.dtype == "complex64":  # ranges are known only for real values
            return
        values = inputs.detach().cpu().double().numpy() if hasattr(inputs, "detach") else inputs
        rows = np.asarray(values, np.float64).reshape(-1, inputs.shape[-1])
        self.checker.check_rows(IN_MEMORY_SOURCE, name_numeric_inputs(self.facts), rows)

    @property
    def needs_earlier_rows(self) -> bool:
        """Whether the model's output for a row can depend on other rows of its time series."""
        return self.reach > 1 or self._fills_missing or self._needs_times

    @property
    def _needs_times(self) -> bool:
        return bool(self._horizon or self.csv_settings.cycles)

    @property
    def _fills_missing(self) -> bool:
        settings = self.csv_settings
        return settings.fills_from_series and settings.filling != "two-sided"

    def find_silent_rows(
        self, is_missing: Array, names: Sequence[str], series: TimeSeriesIndex, source: Path
    ) -> Array:
        """Return the empty rows that `csv.max_gap` does not bridge; warn of each silent sensor.

        Args:
            is_missing: the cells without a value before any is filled in, bool [n, f].
            names: the names of the f columns.
            series: the index of the rows.
            source: what the warnings name.
        """
        max_gap = self.csv_settings.max_gap
        limit = max_gap or USUAL_MAX_GAP
        is_silent = np.zeros(len(is_missing), bool)
        if not is_missing.any():
            return is_silent
        indices, _ = series.split_into_series()
        if max_gap:
            is_silent = find_long_silences(np.asarray(is_missing.all(1)), indices, max_gap)
        stale = [
            name
            for name, cells in zip(names, is_missing.T, strict=True)
            if name not in (self.csv_settings.optional or ())
            and (find_long_silences(cells, indices, limit) & ~is_silent).any()
        ]
        if is_silent.any():
            warn_once_per_folder(source, f"after {limit} empty rows, further ones get no answer")
        if stale and self._fills_missing:
            warn_once_per_folder(
                source,
                f"no value of {join_names(stale, 3)} for more than {limit} rows, so answers there "
                "rest on filled-in values: check the sensor",
            )
        return is_silent

    def fill_missing_cells(self, rows: Array, series: TimeSeriesIndex) -> None:
        """Fill in the missing cells of rows [n, f] in place, if and as the training has done."""
        if self._fills_missing and np.isnan(rows).any():
            has_window = len(self.facts.shape or ()) == 2
            row_indices, _ = series.split_into_series()
            fill_series(rows, row_indices, self.columns.encoders, self.csv_settings, has_window)

    def _index_series(self, columns: Mapping[str, Any], count: int) -> TimeSeriesIndex:
        """Return the time series that the rows of a table in memory belong to."""
        full_columns = {
            name: column
            for name, column in columns.items()
            if np.array(column, object).shape == (count,)
        }
        cells = [*full_columns.values()]
        series = TimeSeriesIndex(self.csv_settings, self.window if self.window > 1 else None)
        sample = [_cells_to_strings(islice(column, DIALECT_SAMPLE_LINES)) for column in cells]
        groups = series.select_columns("the table", [*full_columns], sample)
        series.add_rows(
            Path("the table"),
            *(join_text_columns([_cells_to_strings(cells[i]) for i in at], count) for at in groups),
        )
        return series

    def score_rows(
        self,
        rows: Array,
        chosen: Array,
        previous_rows: Array,
        source: str = IN_MEMORY_SOURCE,
        times: Array | None = None,
    ) -> SampleScores:
        """Return the scores of the chosen rows; NaN or None for rows that lack a needed number.

        With `data.window`, a row's scores predict a later row from this row and its predecessors.

        Args:
            rows: float64 [n, f], as `columns` encodes them.
            chosen: the indices of the rows to score, [k].
            previous_rows: the index of each row's predecessor in its series, [n]; -1: none.
            source: the file of the chosen rows, for warnings.
            times: the time of each row in seconds since 1970 or NaN, [n], for `csv.cycles`.
        """
        facts = self.facts
        numeric = {
            i: name for i, name in enumerate(self.columns.names) if i not in self.columns.encoders
        }
        self.checker.check_rows(source, numeric, rows[chosen])
        self._warn_of_new_gaps(source, rows[chosen])
        columns, rows = self.embed_text_columns(rows)
        columns, rows = append_indicators(columns, rows, self._indicated_columns)
        asked = chosen
        if self.recent_past:
            chosen = self.recent_past.add_earlier_rows(asked, previous_rows)
        window_rows = [chosen]
        for place, words in columns.encoders.items():
            for new in words.names[self._reported_category_counts[place] :]:
                log.warning(
                    "no device had %r as %s: the model ignores it", new, columns.names[place]
                )
            self._reported_category_counts[place] = len(words.names)
        while len(window_rows) < self.window:
            window_rows.insert(0, np.where(window_rows[0] < 0, -1, previous_rows[window_rows[0]]))
        positions = np.stack(window_rows, 1).ravel()
        if cycles := self.csv_settings.cycles:
            times = np.full(len(rows), np.nan) if times is None else times
            if np.isnan(times[chosen]).any():
                warn_once_per_folder(
                    Path(source),
                    f"the model uses the time of the {cycles[0]}, so its answers are worse for "
                    "rows without a date: add a column of times",
                )
            used, positions = np.unique(positions, return_inverse=True)
            columns, rows = append_cycles(columns, rows[used], times[used], cycles)
        table = one_hot_encode(rows[positions], columns.count_categories(facts.categories))
        table = table[
            :, match_column_names(facts.columns, columns.list_feature_names(facts.categories))
        ]
        inputs = table.reshape(len(chosen), *(facts.shape or table.shape[1:]))
        is_usable = ~np.isinf(table) if self.csv_settings.fills_with_mean else np.isfinite(table)
        has_all_values = is_usable.all(1).reshape(-1, self.window).all(1)
        is_complete = (window_rows[0] >= 0) & has_all_values
        if len(previous_rows):
            is_complete &= previous_rows[chosen] != IN_LONG_GAP
        # The names of the scores are needed even if no row has some.
        inputs = inputs[is_complete] if is_complete.any() else np.zeros((1, *inputs.shape[1:]))
        if past := self.recent_past:
            answered = chosen[is_complete]
            links = select_links(previous_rows, answered) if len(answered) else np.array([-1])
            row_scores = past.score_rows(inputs, links, self.score_array, facts.columns)
            is_complete = np.isin(asked, answered)
            places = answered.searchsorted(asked[is_complete])
            row_scores = {name: values[places] for name, values in row_scores.items()}
        else:
            row_scores = self.score_array(inputs)
        return {
            name: _fill_incomplete_rows(values, is_complete) for name, values in row_scores.items()
        }

    def link_rows(
        self, rows: Array, series: TimeSeriesIndex, is_silent: Array | None = None
    ) -> Array:
        """Return the index of the predecessor of each of the rows [n, f]; -1 if there is none.

        With `csv.padding`, a row is its own predecessor instead. As in training, this also holds
        after a row that lacks a needed number. The rows of `find_silent_rows` get `IN_LONG_GAP`.
        """
        if self.recent_past:
            numbers = np.delete(rows, [*self.columns.encoders], 1)
            is_usable = np.asarray(np.isfinite(numbers).all(1)) | self.csv_settings.fills_with_mean
            previous_rows = link_usable_rows(series.split_into_series()[0], is_usable)
        else:
            previous_rows = series.find_previous_rows()
        if is_silent is None:
            is_silent = np.zeros(len(rows), bool)
        previous_rows[is_silent[previous_rows]] = -1
        if self.csv_settings.padding:
            begins = previous_rows < 0
            if not self.csv_settings.fills_with_mean:
                is_missing = np.isnan(rows)
                is_missing[:, [*self.columns.encoders]] = False
                begins |= is_missing[previous_rows].any(1)
            previous_rows[begins] = np.flatnonzero(begins)
        return np.where(is_silent, IN_LONG_GAP, previous_rows)

    def _warn_of_new_gaps(self, source: str, rows: Array) -> None:
        """Warn once of each column whose gaps get the mean, unless the model expects gaps there."""
        if not self.csv_settings.fills_with_mean:
            return
        incomplete = find_incomplete_columns(self.columns, rows)
        if names := [name for name in incomplete if name not in self._known_incomplete]:
            self._known_incomplete.update(names)
            log.warning(
                "%s: values of %s are missing and filled in, so those answers are less reliable",
                source,
                join_names([*map(repr, names)], 3),
            )

    def embed_text_columns(self, rows: Array) -> tuple[TableColumns, Array]:
        """Return `columns` and rows [n, f], with the vectors of an encoder in place of texts."""
        return self.columns, rows

    @property
    def window(self) -> int:
        """The number of consecutive table rows in one model input: 1, or `data.window`."""
        shape = self.facts.shape or ()
        return shape[0] if self.facts.columns and len(shape) == 2 else 1

    @property
    def reach(self) -> int:
        """The number of consecutive table rows on which an answer depends."""
        return self.window + (self.recent_past.reach if self.recent_past else 0)

    def replace_indices_with_names(self, scores: SampleScores) -> SampleScores:
        """Return scores with the names of classes and columns in place of their numbers."""
        result = {**scores}
        for key, names in (("class", self.facts.labels), ("column", self.facts.columns)):
            is_number = key == "class" or "mse" in scores  # own scores can have any names
            if key in scores and is_number and names and isinstance(names[0], str):
                # A model may have more outputs than there are classes.
                unnamed = range(len(names), int(scores[key].max(initial=0)) + 1)
                result[key] = np.array([*names, *map(str, unnamed)], object)[scores[key]]
        return result


def _extract_columns(data: Any) -> Mapping[str, Any] | None:
    """Return the columns of a table by name; None if `data` is not a table."""
    if hasattr(data, "to_dict") and np.ndim(data) == 1:  # a row of a DataFrame
        data = data.to_dict()
    if isinstance(data, Mapping):
        return data if all(isinstance(name, str) for name in data) else None
    if isinstance(data, Sequence) and data and all(isinstance(row, Mapping) for row in data):
        names = dict.fromkeys(name for row in data for name in row)
        return {name: [row.get(name) for row in data] for name in names}
    columns = {name: _convert_column(data[name]) for name in get_column_names(data)}
    if columns and hasattr(index := getattr(data, "index", None), "tz"):  # a DatetimeIndex
        columns.setdefault("<index>", np.asarray(index))
    return columns or None


def _convert_column(column: Any) -> Array:
    if getattr(column.dtype, "time_zone", None):  # polars would convert to UTC, and drop the zone
        return np.array(column.to_list(), object)
    return np.asarray(column)


def _cells_to_strings(cells: Iterable[Any]) -> list[str]:
    return ["" if is_missing_value(cell) else str(cell) for cell in cells]


def _fill_incomplete_rows(values: Array, is_complete: Array) -> Array:
    """Return a value for each row; incomplete rows get a missing value, NaN or None."""
    if is_complete.all() and len(is_complete):
        return values
    is_float = values.dtype.kind == "f"
    filled = np.full(
        len(is_complete), np.nan if is_float else None, values.dtype if is_float else object
    )
    filled[is_complete] = values[: is_complete.sum()]
    return filled
