"""The file metrics.jsonl, with a line for each round.

A line and the summary have all metrics under `metrics`. They repeat each metric as a top-level key,
unless hierfl itself uses that key.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field

from hierfl.migrate.run_results import migrate_metrics_line
from hierfl.quoting import escape_unprintable
from hierfl.records.coverage import Coverage
from hierfl.records.fields import parse_fields
from hierfl.records.json_files import JsonRow, nan_to_none, read_record_lines
from hierfl.typed_json import MAX_COUNT, FiniteNumber, JsonCount, NonNegativeNumber
from hierfl.units import format_metric

METRICS_KEY = "metrics"


NOISE_SUFFIX = "_noise_std"
"""With differential privacy, NAME + this is the standard deviation of the noise in a metric."""


METRIC_MODES: dict[str, Literal["min", "max"]] = {
    "loss": "min",
    "mse": "min",
    "mae": "min",
    "perplexity": "min",
    "accuracy": "max",
    "r2": "max",
    "mean_iou": "max",
}
"""Whether lower or higher values of the built-in tasks' metrics are better."""


MAIN_METRICS = ("server_accuracy", "accuracy", "mean_iou", "r2", "mse", "perplexity")
"""Without `evaluate.metric`, the main metric of a run is the first of these that it has."""

ACCURACY_SUFFIXES = ("accuracy", "_acc")
"""How the names end under which Flower apps report an accuracy."""


REQUIRED_LINKS = frozenset(("device_up", "device_down", "edge_up", "edge_down"))

REQUIRED_LINE_KEYS = frozenset(("round", "steps", "wall_s", "bytes"))
"""The keys of each line of metrics.jsonl."""

_RESERVED_KEYS = frozenset(("train_loss", "lr", "quorum", "worst", "wire", "epsilon"))
"""The optional keys that are never a metric, even in a line without them. No key joins these."""

ByLink = Mapping[str, JsonCount]
"""Numbers of bytes or messages by link: device_up, device_down, edge_up and edge_down, summed over
all nodes. Up means towards the cloud."""


Figures = Mapping[str, FiniteNumber | None]
"""The loss and the task's metrics, by name; None if a value is not finite. Empty if the model was
not evaluated."""


@dataclass(frozen=True)
class Worst:
    """The metric of the device with the worst result. Only its edge's log names the device.

    Attributes:
        metric: `evaluate.metric`.
        value: the device's value; None if it is not finite.
        edge: the device's edge.
    """

    metric: str
    value: float | None
    edge: str


@dataclass(frozen=True)
class DeviceShare:
    """How much a device has contributed to a run with a quorum.

    Attributes:
        ballots: the number of the device's ballots that have counted.
        counted_share: the share of the steps in which a ballot of the device has counted, from 0
            to 1. Rounds for which the device was not sampled are left out; None: all were.
        data_share: the device's share of all training samples, to two digits; None: unknown.
        made_up_share: the share of the steps that had no ballot of the device, but for which one of
            its late ballots has stood.
    """

    ballots: int
    counted_share: float | None
    data_share: float | None
    made_up_share: float = 0.0

    @property
    def heard_share(self) -> float:
        """The share of the steps for which the device's ballots have stood, from 0 to 1."""
        return (self.counted_share or 0.0) + self.made_up_share


@dataclass(frozen=True)
class RoundMetrics:
    """A line of metrics.jsonl: a round that is finished and evaluated.

    Attributes:
        round: the number of the round, from 1.
        steps: the steps of a cluster in all rounds so far; with `round_time`, the clusters' mean.
        wall_s: seconds since the first step, including the training time of the cloud's earlier
            processes.
        figures: the metrics of the model after the round.
        worst: the worst device's metric, if devices have evaluated the model.
        train_loss: the mean loss over the minibatches of the round's ballots; None with
            `report_loss: false`.
        lr: the round's learning rate; None if it is unknown, as in a Flower app.
        bytes: the payload so far.
        quorum: the smallest number of ballots in a step of the round, by edge.
        wire: on a testbed, the bytes on the interfaces so far.
        epsilon: with `privacy`, the spent part of each device's budget.
        float32: with a Flower app, the payload so far if all numbers had been sent as float32.
        node_costs: the energy so far, and the nodes' resource metrics; see
            `RunCosts.pop_line_fields`.
        edge_steps: with `round_time`, the number of steps in the round, by edge.
        evaluated_on: `Coverage.to_json` of the metrics; None if the model was not evaluated.
        away: the edge of each device that took part at another edge than its own; None: no device.
        absent: the nodes that have not taken part in the round; None if all have.
        openers: see `RoundResult`.
        missed_rounds: by node, the rounds so far from which it was absent; not in the file.
        quantities: the numbers that the algorithm logs, by name; None if there are none.
        network_bytes: the IP bytes so far; see `Summary`.
        strategy_metrics: what `cloud.strategy` has returned, by name; None if nothing.
        optimizer_votes: the votes so far; see `Summary`.
        plain_bytes: the payload so far of the app as it is; see `Summary`.
        device_shares: with a quorum below 1, each device's share so far; not in the file.
    """

    round: Annotated[JsonCount, Field(ge=1)]
    steps: JsonCount
    wall_s: NonNegativeNumber
    figures: Figures
    train_loss: float | None
    lr: float | None
    bytes: ByLink
    quorum: Mapping[str, JsonCount]
    worst: Worst | None = None
    wire: ByLink | None = None
    epsilon: float | None = None
    float32: ByLink | None = None
    node_costs: Mapping[str, Any] | None = None
    edge_steps: Mapping[str, int] | None = None
    evaluated_on: Mapping[str, Any] | None = None
    absent: Sequence[str] | None = None
    openers: Sequence[str] | None = None
    missed_rounds: Mapping[str, int] | None = None
    away: Mapping[str, str] | None = None
    quantities: Figures | None = None
    split: Mapping[str, int] | None = None
    network_bytes: ByLink | None = None
    strategy_metrics: Mapping[str, Any] | None = None
    optimizer_votes: Mapping[str, int | float] | None = None
    plain_bytes: ByLink | None = None
    device_shares: Mapping[str, DeviceShare] | None = None

    @property
    def coverage_gap(self) -> str:
        """The words that follow `figures` if these lack devices; otherwise ""."""
        coverage = Coverage.from_json(self.evaluated_on)
        return coverage.describe_gap() if coverage else ""

    @property
    def missing_devices(self) -> int:
        """The number of the run's devices that `figures` lack."""
        return int((self.evaluated_on or {}).get("missing", 0))

    def to_json(self) -> dict[str, Any]:
        """Return the round's entry of metrics.jsonl as a dict, without the fields that are None.

        The model's metrics are under `metrics`, and also at the top level unless the name is taken.
        """
        stored = replace(self, missed_rounds=None, device_shares=None)
        return add_metrics(asdict(stored), _RESERVED_KEYS)


LINE_KEYS = frozenset(field.name for field in fields(RoundMetrics)) - {
    "figures",
    "missed_rounds",
    "device_shares",
}
"""The keys that hierfl itself uses in a line."""


def add_metrics(values: JsonRow, reserved_keys: Collection[str]) -> dict[str, Any]:
    """Return a record as it is stored: without None, and with the metrics in place of `figures`.

    Args:
        values: the fields of a `RoundMetrics` or a `Summary`, as plain data.
        reserved_keys: the keys that no metric may take, even if their value is None.
    """
    metrics = {
        name: None if value is None else nan_to_none(float(value))
        for name, value in values["figures"].items()
    }
    present = {key: value for key, value in values.items() if value is not None}
    used_keys = {*reserved_keys, *present, METRICS_KEY} - {"figures"}
    record: dict[str, Any] = {}
    for key, value in present.items():
        if key != "figures":
            record[key] = nan_to_none(value)
        else:
            record |= {name: metrics[name] for name in metrics if name not in used_keys}
    if metrics:
        record[METRICS_KEY] = metrics
    return record


def separate_metrics(record: JsonRow) -> dict[str, Any]:
    """Undo `add_metrics`: return a record's own values, and its metrics as `figures`.

    >>> separate_metrics({"failures": 0.5, "steps": 4, "metrics": {"failures": 0.5, "steps": 4.0}})
    {'steps': 4, 'figures': {'failures': 0.5, 'steps': 4.0}}
    """
    metrics = record.get(METRICS_KEY, {})
    # The types count too, since 4 steps are equal to a metric of 4.0.
    copies = {
        name
        for name in metrics.keys() - REQUIRED_LINE_KEYS - _RESERVED_KEYS
        if type(record.get(name)) is type(metrics[name]) and record.get(name) == metrics[name]
    }
    own = record.keys() - copies - {METRICS_KEY}
    return {key: value for key, value in record.items() if key in own} | {"figures": metrics}


def parse_metrics_line(stored: JsonRow) -> dict[str, Any]:
    """Return a line in today's form, as a mapping; raise ValueError if it is damaged."""
    line = migrate_metrics_line(stored)
    essential = {*REQUIRED_LINE_KEYS, "quorum", "figures"}
    own = {key: value for key, value in separate_metrics(line).items() if key in essential}
    values = parse_fields(RoundMetrics, own, essential)
    if not (values.keys() >= REQUIRED_LINE_KEYS and values["bytes"].keys() >= REQUIRED_LINKS):
        raise ValueError("a key is missing")
    if not all(map(_is_in_range, line.values())):
        raise ValueError("a number is too large")
    return line


def _is_in_range(value: object) -> bool:
    """Return False for a number that is not finite or exceeds 64 bits, True for all else."""
    match value:
        case int():
            return abs(value) <= MAX_COUNT
        case float():
            return math.isfinite(value)
    return True


def read_metrics(file: Path) -> tuple[list[JsonRow], list[str]]:
    """Return the valid lines of a metrics.jsonl, and descriptions of the damaged ones.

    Raises:
        HierflError: if it cannot be read.
    """
    found, damaged = read_record_lines(file, parse_metrics_line)
    # If a round has several lines, the first line wins.
    first = {row["round"]: row for row in reversed(found)}
    rows: list[JsonRow] = [first[round_] for round_ in sorted(first)]
    if rows != found:
        damaged.append(f"the rounds of {file.name} were not in order, and are sorted")
    return rows, damaged


def get_bytes_by_link(record: JsonRow, key: str) -> ByLink:
    """Return `network_bytes`, `float32` or `plain_bytes` of a line or a summary; else {}."""
    return parse_fields(RoundMetrics, {key: record.get(key)}).get(key) or {}


def get_line_metrics(line: JsonRow) -> dict[str, float | None]:
    """Return the user's metrics in a line of metrics.jsonl, by their names."""
    return dict(line.get(METRICS_KEY, {}))


def get_column_name(metric: str) -> str:
    """Return a metric's column name: `metrics.NAME` if hierfl itself uses NAME, otherwise NAME.

    >>> get_column_name("accuracy"), get_column_name("steps")
    ('accuracy', 'metrics.steps')
    """
    return f"{METRICS_KEY}.{metric}" if metric in LINE_KEYS else metric


def get_metric_columns(metrics: Figures) -> dict[str, float | None]:
    """Return metrics by their column names."""
    return {get_column_name(name): value for name, value in metrics.items()}


def get_line_columns(line: JsonRow) -> dict[str, Any]:
    """Return a line of metrics.jsonl by column name: hierfl's own values, and each metric once."""
    metrics = get_metric_columns(get_line_metrics(line))
    own = separate_metrics(line)
    del own["figures"]
    order = (key if key in own else get_column_name(key) for key in line if key != METRICS_KEY)
    columns = own | metrics
    return {name: columns[name] for name in (*order, *metrics) if name in columns}


def choose_main_metric(columns: Collection[str], chosen: str = "loss") -> str:
    """Return the column that leads all views of a run.

    It is `evaluate.metric`, which is given as `chosen`, else one of `MAIN_METRICS`, else the loss.
    A Flower app may have other names for its accuracy and its loss.

    >>> choose_main_metric(["loss", "f1", "accuracy"]), choose_main_metric(["accuracy", "f1"], "f1")
    ('accuracy', 'f1')
    >>> choose_main_metric(["train_acc", "eval_loss", "eval_acc"])
    'eval_acc'
    """
    own = [] if chosen == "loss" else [get_column_name(chosen)]
    evaluated = [name for name in columns if not name.startswith("train")]
    accuracies = [name for name in evaluated if name.endswith(ACCURACY_SUFFIXES)]
    losses = [name for name in evaluated if name.endswith("_loss")]
    preferred = (*own, *MAIN_METRICS, "loss", *accuracies, *losses)
    return next((name for name in preferred if name in columns), "train_loss")


def figures_text(figures: Figures, between: str = "  ") -> str:
    """Return metrics as text, with the loss at the end; "" if there are none.

    >>> figures_text({"loss": 0.25, "accuracy": 0.875, "r2": None})
    'accuracy 87.50%  r2 -  loss 0.2500'
    >>> figures_text({"mse": 0.0000123456, "perplexity": 1e30})
    'mse 1.235e-05  perplexity 1e+30'
    >>> figures_text({"accuracy": 0.875, "accuracy_noise_std": 0.02})
    'accuracy 87.50% +/- 2.00%'
    """
    noise_names = {name + NOISE_SUFFIX for name in figures}
    parts = []
    for name in sorted(figures, key="loss".__eq__):
        if name not in noise_names:
            parts.append(f"{escape_unprintable(name)} {format_metric(name, figures[name])}")
            if name + NOISE_SUFFIX in figures:
                parts[-1] += f" +/- {format_metric(name, figures[name + NOISE_SUFFIX])}"
    return between.join(parts)
