"""Reads a run folder: configuration, metrics, summary and events."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, overload, override

from hierfl.config import Config, load_config
from hierfl.encoding import format_path
from hierfl.errors import ConfigError, IncompatibleReleaseError
from hierfl.file_names import RunFiles
from hierfl.quoting import quote_shell_path
from hierfl.records.coverage import COVERAGE_KEY, Coverage
from hierfl.records.events import read_events
from hierfl.records.formats import check_folder_format
from hierfl.records.json_files import JsonRow
from hierfl.records.metrics import (
    LINE_KEYS,
    METRIC_MODES,
    METRICS_KEY,
    REQUIRED_LINE_KEYS,
    DeviceShare,
    get_bytes_by_link,
    get_line_columns,
    get_line_metrics,
    read_metrics,
)
from hierfl.records.summary import Summary
from hierfl.records.summary_file import read_summary_json
from hierfl.runs.node_table import NodeTable
from hierfl.runs.outcome import RunOutcome
from hierfl.runs.pandas_import import import_pandas
from hierfl.units import format_metric

X_AXES = ("round", "steps", "time", "wall_s", "bytes", "bytes_all")
"""The possible x axes of a curve. `time` is `wall_s`. `bytes` is the payload of one device, up and
down; `bytes_all` is the payload of all links."""

ENERGY_AXIS = "joules"
"""A further x axis of runs that report energy: what all nodes with a known power have used."""


REPR_HEAD_ROWS = 5
"""The number of first rounds, and of last rounds, that the repr of long `Metrics` shows."""


_MISSING_COLUMN = f"{COVERAGE_KEY}.missing"


class Metrics(Sequence[JsonRow]):
    """The lines of metrics.jsonl, one per round.

    A metric with the name of one of hierfl's own keys, such as `steps`, is the column
    `metrics.steps`.

    >>> metrics = Metrics([{"round": 1, "accuracy": 0.5}, {"round": 2, "accuracy": 0.75}])
    >>> metrics.column("accuracy")
    [0.5, 0.75]

    Args:
        rows: the parsed lines.
        whole: for a slice, the `Metrics` of the whole run.
    """

    def __init__(self, rows: Sequence[JsonRow], whole: Metrics | None = None) -> None:
        self._rows = list(rows)
        self._all_metrics = whole

    @overload
    def __getitem__(self, index: int) -> JsonRow: ...

    @overload
    def __getitem__(self, index: slice) -> Metrics: ...

    @override
    def __getitem__(self, index: int | slice) -> JsonRow | Metrics:
        """Return a round's line, or some lines."""
        if isinstance(index, slice):
            return Metrics(self._rows[index], self._all_metrics or self)
        return self._rows[index]

    @override
    def __len__(self) -> int:
        return len(self._rows)

    @override
    def __repr__(self) -> str:
        """Return the numeric columns as a table; of many rounds, the first and the last ones."""
        names = self.names()
        rows = [get_line_columns(row) for row in self._rows]
        for row, missing in zip(rows, self.count_missing_devices(), strict=True):
            if missing:
                row[_MISSING_COLUMN] = missing
        if any(_MISSING_COLUMN in row for row in rows):
            names.append(_MISSING_COLUMN)
        if len(rows) > 2 * REPR_HEAD_ROWS:
            rows = [*rows[:REPR_HEAD_ROWS], dict.fromkeys(names, "..."), *rows[-REPR_HEAD_ROWS:]]
        cells = [names, *([_format_cell(row.get(name)) for name in names] for row in rows)]
        widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
        lines = ("  ".join(map(str.rjust, line, widths)) for line in cells)
        return "\n".join(lines) if rows else "Metrics([])"

    def count_missing_devices(self) -> list[int]:
        """Return for each round how many of the run's devices its evaluation lacks."""
        coverages = map(Coverage.from_record, self._rows)
        return [(coverage and coverage.missing) or 0 for coverage in coverages]

    def names(self) -> list[str]:
        """Return the names of the numeric columns, in the order of their first appearance."""
        rows = map(get_line_columns, self._rows)
        return [*dict.fromkeys(name for row in rows for name in row if _is_number(row[name]))]

    def column(self, name: str) -> list[float | None]:
        """Return one value per round; None for rounds without it, such as an evaluation.

        Args:
            name: a column of `to_pandas`, such as `accuracy` or `bytes.device_up`.

        Raises:
            ConfigError: if no round has this column, and it is not one of hierfl's standard
                columns.
        """
        rows = [_index_by_all_names(row) for row in self._rows]
        if not any(name in row for row in rows):
            self._check_column_exists(name)
        return [row[name] if _is_number(row.get(name)) else None for row in rows]

    def _check_column_exists(self, name: str) -> None:
        """Raise ConfigError unless the run has the column, or it is a standard column.

        Before the first evaluation, the metrics of the task are not known.
        """
        rows = self._all_metrics or self
        known = dict.fromkeys(key for row in rows for key in _flatten_row(get_line_columns(row)))
        kinds = {key.partition(".")[0] for key in known}
        is_stored = name in kinds or any(name in _index_by_all_names(row) for row in rows)
        if is_stored or name.partition(".")[0] in (LINE_KEYS - REQUIRED_LINE_KEYS).union(
            METRIC_MODES
        ):
            return  # a program may ask for each key of a line, also for `bytes`
        if kinds - LINE_KEYS:
            shown = ", ".join(key for key in known if not key.startswith("quorum."))
            raise ConfigError("", f"the metrics have no column {name!r}", f"They have {shown}.")

    def last(self, name: str) -> Any:
        """Return a column's most recent value, or None; not every round is evaluated."""
        rows = map(_index_by_all_names, reversed(self._rows))
        return next((row[name] for row in rows if name in row), None)

    def to_pandas(self) -> Any:
        """Return a pandas DataFrame, indexed by round; nested columns are `bytes.device_up` etc.

        Raises:
            ImportError: if pandas is not installed.
        """
        pandas = import_pandas()
        rows = [
            {key: row[key] for key in row if key != METRICS_KEY} | get_line_columns(row)
            for row in self._rows
        ]
        table = pandas.json_normalize(rows) if rows else pandas.DataFrame(columns=["round"])
        return table.set_index("round")


@dataclass(frozen=True)
class RunResult:
    """A run's configuration, per-round metrics and summary, as read from its folder.

    Attributes:
        folder: the run folder.
        config: the run's resolved configuration.
        metrics: one row per round.
        summary: the summary; None if the run is not done.
        damaged: descriptions of the parts that could not be read.
        events: the nodes' events during the training, in order. Each has `wall_s`, `node`, `what`,
            `bad`, which is true for a fault, `at`, in seconds since 1970, and `kind`.
        label: the run's name in comparisons; the folder's name, see `load_run_results`.
    """

    folder: Path
    config: Config
    metrics: Metrics
    summary: Mapping[str, Any] | None
    damaged: tuple[str, ...] = ()
    events: tuple[JsonRow, ...] = ()
    label: str = ""

    @cached_property
    def outcome(self) -> RunOutcome:
        """What has come of the run, such as the `model` that counts, and its `score`."""
        summary = None if self.summary is None else Summary.from_json(self.summary)
        metric = self.config.evaluate.metric
        return RunOutcome(self.folder, summary, self.metrics, self.events, metric)

    @override
    def __getstate__(self) -> dict[str, Any]:
        """Leave the outcome out of a pickle, which later releases must be able to load."""
        return {key: value for key, value in vars(self).items() if key != "outcome"}

    @property
    def warnings(self) -> list[str]:
        """The warnings about the result; for a run that is not finished, those so far."""
        return [*map(str, self.outcome.findings)]

    @property
    def devices(self) -> int:
        """The number of devices in the topology."""
        return len(self.config.tree.devices)

    @property
    def device_shares(self) -> dict[str, DeviceShare]:
        """Each device's `counted_share` of its ballots and its `data_share`, by name.

        Only a finished run with a quorum below 1 has them.
        """
        return self.outcome.summary.shares if self.outcome.summary else {}

    @property
    def bytes(self) -> Mapping[str, int]:
        """The payload of each link over the run so far, in bytes."""
        if self.summary is not None:
            return dict(self.summary["bytes"])
        return dict(self.metrics[-1]["bytes"]) if self.metrics else {}

    @property
    def network_bytes(self) -> Mapping[str, int]:
        """The IP bytes of each link over the run so far; empty if they are unknown."""
        latest = self.summary or (self.metrics[-1] if self.metrics else {})
        return get_bytes_by_link(latest, "network_bytes")

    @property
    def nodes(self) -> NodeTable:
        """Each node's time, bytes and energy by round, read from nodes.csv; empty without it."""
        return self.outcome.nodes

    @property
    def main_metric(self) -> str:
        """The headline metric: `evaluate.metric`, else one of `MAIN_METRICS`, else the loss."""
        return self.outcome.main_metric

    @property
    def has_energy(self) -> bool:
        """Whether the run has measured, estimated or simulated the energy of its nodes."""
        return any(not math.isnan(_get_joules(row)) for row in self.metrics)

    @property
    def has_score(self) -> bool:
        """Whether `main_metric` tells how good the model is.

        The loss of the training does not, and neither does a repeated run's metric on samples that
        lack a part of what the model in use knows.
        """
        summary = self.outcome.summary
        return self.main_metric != "train_loss" and not (summary and summary.is_unjudged)

    def last_figures(self) -> dict[str, str]:
        """Return the last values of `main_metric` and the loss, formatted as text, by name."""
        if self.summary is not None and not self.has_score:
            return {}
        model = self.outcome.last_model
        last = model.columns if model else {}
        if self.main_metric == "train_loss":
            last = {"train_loss": self.metrics.last("train_loss"), **last}
        gap = model.coverage_gap if model else ""
        return {
            name: format_metric(name, value) + gap
            for name in (self.main_metric, "loss")
            if (value := last.get(name)) is not None
        }

    def axis(self, name: str) -> list[float]:
        """Return a plot's x values, one per round; see `X_AXES` and `ENERGY_AXIS`.

        The energy is NaN for rounds that ended before any node had reported its power.

        Raises:
            ConfigError: if there is no such axis, or the run has no energy.
        """
        if name == ENERGY_AXIS:
            if not self.has_energy:
                raise ConfigError(
                    "--x",
                    f"{self.folder} has not recorded any energy",
                    "Set the key watts in the topology, and run it again.",
                )
            return [_get_joules(row) for row in self.metrics]
        if name not in X_AXES:
            known = ", ".join([*X_AXES, ENERGY_AXIS])
            raise ConfigError("--x", f"should be one of {known}, not {name!r}")
        if name == "bytes":
            # Devices that have taken no part have sent nothing.
            devices = (self.outcome.summary and self.outcome.summary.devices) or self.devices
            return [
                (row["bytes"]["device_up"] + row["bytes"]["device_down"]) / devices
                for row in self.metrics
            ]
        if name == "bytes_all":
            return [float(sum(row["bytes"].values())) for row in self.metrics]
        return [float(row["wall_s" if name == "time" else name]) for row in self.metrics]

    def curve(self, x: str, y: str) -> tuple[list[float], list[float]]:
        """Return the values of axis `x` and of metric `y`, for the rounds that have `y`.

        Raises:
            ConfigError: if there is no such axis or column.
        """
        if not any(_is_number(_index_by_all_names(row).get(y)) for row in self.metrics):
            known = ", ".join(self.metrics.names()) or "none yet"
            raise ConfigError("--y", f"{self.folder} has no column {y!r}", f"It has {known}.")
        points = zip(self.axis(x), self.metrics.column(y), strict=True)
        known_points = [(a, b) for a, b in points if b is not None]
        return [a for a, _ in known_points], [b for _, b in known_points]


def _get_joules(row: JsonRow) -> float:
    """Return the energy until the end of a round; NaN if its line has none."""
    match row.get("node_costs"):
        case {"joules": int() | float() as joules}:
            return float(joules)
    return math.nan


def make_no_run_error(path: Path) -> ConfigError:
    """Return the error for a path that is not a run folder, with a hint at a nearby run folder."""
    problem = "has no config.yaml" if path.exists() else "does not exist"
    nested_runs = [
        file.parent for depth in ("*", "*/*") for file in path.glob(f"{depth}/{RunFiles.CONFIG}")
    ]
    hint = "Give a folder in `runs/`."
    if path.is_file():
        problem = "is a file"
        hint = f"For all runs beside it, give {quote_shell_path(path.parent)}/*/"
        if (path.parent / RunFiles.CONFIG).exists():
            hint = f"Give the folder that has it, {quote_shell_path(path.parent)}."
    elif nested_runs:
        last = max(nested_runs, key=lambda run: (run / RunFiles.CONFIG).stat().st_mtime)
        hint = f"Give a folder in it, such as {quote_shell_path(last)}."
    return ConfigError("", f"{path} is not a run folder: it {problem}", hint)


def load_run_result(folder: Path | str) -> RunResult:
    """Read a run folder; the run may still be in progress.

    Damaged lines of metrics.jsonl are left out and described in `damaged`.

    Raises:
        ConfigError: if it is not a run folder, or from an incompatible version of hierfl.
    """
    folder = Path(folder)
    check_folder_format(folder)
    if not (folder / RunFiles.CONFIG).is_file():
        raise make_no_run_error(folder)
    try:
        config = load_config(folder / RunFiles.CONFIG, [])
    except IncompatibleReleaseError:
        raise
    except ConfigError as error:
        raise ConfigError(
            error.path,
            f"{folder / 'config.yaml'} cannot be read by this version of hierfl: {error.message}",
            error.hint,
        ) from None
    if config.app is not None:
        config = config.with_app_as_algorithm()
    rows, damaged = read_metrics(folder / RunFiles.METRICS)
    summary = read_summary_json(folder / RunFiles.SUMMARY)
    events, bad = read_events(folder / RunFiles.EVENTS)
    label = format_path(folder.resolve().name)
    damaged = [*damaged, *bad]
    return RunResult(folder, config, Metrics(rows), summary, tuple(damaged), tuple(events), label)


def load_run_results(folders: Sequence[Path]) -> list[RunResult]:
    """Read several run folders; labels include parent folders if two folder names are equal.

    Raises:
        ConfigError: see `load_run_result`.
    """
    paths = [Path(format_path(folder.resolve())).parts for folder in folders]
    labels = next(
        names
        for depth in range(1, max(map(len, paths)) + 1)
        if len({*(names := ["/".join(path[-depth:]) for path in paths])}) == len({*paths})
    )
    return [
        replace(load_run_result(folder), label=label)
        for folder, label in zip(folders, labels, strict=True)
    ]


def _index_by_all_names(row: JsonRow) -> JsonRow:
    """Return a line's values under every accepted name: stored key, dotted path and column name."""
    metrics = {METRICS_KEY: get_line_metrics(row)}
    return {**_flatten_row(metrics), **row, **_flatten_row(row), **get_line_columns(row)}


def _flatten_row(row: JsonRow) -> JsonRow:
    """Flatten one level of nested values into dotted keys, such as `bytes.device_up`."""
    flat: dict[str, Any] = {}
    for name, value in row.items():
        inner = value if isinstance(value, Mapping) else None
        flat |= {name: value} if inner is None else {f"{name}.{key}": inner[key] for key in inner}
    return flat


def _format_cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, float):
        return f"{value:.4g}"
    return str(value)


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
