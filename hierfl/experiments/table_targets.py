"""Computes the time and the bytes that runs need to reach a value of their metric (`--target`)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from hierfl.errors import ConfigError
from hierfl.experiments.table_machines import compute_network_bytes, get_joules
from hierfl.experiments.trials import ExperimentTrial
from hierfl.file_names import RunFiles
from hierfl.records.coverage import Coverage
from hierfl.records.json_files import JsonRow
from hierfl.records.metrics import get_bytes_by_link, read_metrics
from hierfl.records.summary import Summary
from hierfl.runs.results import Metrics

COST_UNITS = {"wall_s": "seconds", "bytes": "MB", "network_bytes": "IP MB", "joules": "joules"}


def parse_target(target: str | float | None) -> float | None:
    """Return the value of `--target`, which is a number or a percentage; None stays None.

    >>> parse_target("80%"), parse_target("0.25"), parse_target("57.7%")
    (0.8, 0.25, 0.577)

    Raises:
        ConfigError: if the value is neither a number nor a percentage.
    """
    if target is None:
        return None
    text = str(target).strip()
    try:
        # Unlike a division by 100, the exponent gives exactly the float of the decimal number.
        value = float(f"{text[:-1].strip()}e-2" if text.endswith("%") else text)
    except ValueError:
        value = math.nan
    if not math.isfinite(value):
        raise ConfigError("--target", f"should be a number such as 0.8 or 80%, got {text!r:.60}")
    return value


def find_lasting_start(is_reached: Sequence[bool]) -> int | None:
    """Return the first evaluation from which all reach a target; None if the last one misses it.

    >>> find_lasting_start([False, True, False, True, True]), find_lasting_start([True, False])
    (3, None)
    """
    start = max((index + 1 for index, reached in enumerate(is_reached) if not reached), default=0)
    return start if start < len(is_reached) else None


@dataclass(frozen=True)
class TargetColumns:
    """The columns of a table that say what it costs to reach a value of a metric.

    Attributes:
        metric: the metric's column in metrics.jsonl.
        value: the value to reach.
        is_higher_better: whether higher values than `value` reach it too, or lower ones.
        is_timed: whether there is a column of seconds.
        measured: further keys of `COST_UNITS` that have a column.

    Raises:
        ConfigError: if an accuracy above 1 is to be reached.
    """

    metric: str
    value: float
    is_higher_better: bool
    is_timed: bool
    measured: Sequence[str] = ()

    def __post_init__(self) -> None:
        if self.metric == "accuracy" and self.value > 1:
            raise ConfigError(
                "--target",
                f"an accuracy is at most 1, or 100%; got {self.value:g}",
                "Write it like 80%. Finished runs are not repeated.",
            )

    @property
    def header(self) -> list[str]:
        """The names of the columns, such as `MB to 80%`."""
        return [f"{COST_UNITS[key]} to {self._value_text}" for key in self._keys]

    @property
    def note(self) -> str:
        """The line above the table that explains the columns."""
        bound = "at least" if self.is_higher_better else "at most"
        return (
            f"To {self._value_text}: until the {self.metric} is and stays {bound} "
            f"{self._value_text}, mean over seeds; - unless all runs reached it."
        )

    @property
    def _value_text(self) -> str:
        return f"{100 * self.value:g}%" if self.metric.endswith("accuracy") else f"{self.value:g}"

    def measure_costs(self, trials: Sequence[ExperimentTrial]) -> dict[str, Any]:
        """Return the mean costs of trials until each has reached the target and stays there.

        Returns:
            `target`; `target_runs`, the number of trials that reached it; `target_bytes`, a
            device's payload up and down; `target_wall_s` if `is_timed`; and `target_KEY` for each
            key of `measured`. The means are None unless all trials reached the target, since the
            successful ones alone would flatter.
        """
        reached = [
            self._read_costs(trial, row, summary)
            for trial in trials
            if (summary := trial.read_summary()) and (row := self._find_target_row(trial))
        ]
        costs: dict[str, Any] = {"target": self.value, "target_runs": len(reached)}
        for key in self._keys:
            values = [value for run in reached if (value := run[key]) is not None]
            costs[f"target_{key}"] = fmean(values) if 0 < len(values) == len(trials) else None
        return costs

    def format_cells(self, costs: dict[str, Any], runs: int) -> list[str]:
        """Return the cells below `header` for the result of `measure_costs` of `runs` trials."""
        if costs["target_bytes"] is None:
            reached = costs["target_runs"]
            return [f"- ({reached} of {runs})" if reached else "-"] * len(self.header)
        return [_format_cost(key, costs[f"target_{key}"]) for key in self._keys]

    @property
    def _keys(self) -> list[str]:
        if self.is_timed:
            return ["wall_s", "bytes", *self.measured]
        return ["bytes", *self.measured]

    def _find_target_row(self, trial: ExperimentTrial) -> JsonRow | None:
        """Return the line of metrics.jsonl from which a trial stays at the target, or None."""
        rows, _ = read_metrics(trial.folder / RunFiles.METRICS)
        metrics = Metrics(rows)
        final = last.columns if (last := trial.read_outcome().last_model) else {}
        has_diverged = self.metric in final and final[self.metric] is None
        if self.metric not in metrics.names() or has_diverged:
            return None
        sign = 1 if self.is_higher_better else -1
        # A value that lacks late devices says nothing about the target.
        evaluated = [
            (row, sign * value >= sign * self.value)
            for row, value in zip(rows, metrics.column(self.metric), strict=True)
            if value is not None and not _lacks_late_devices(row)
        ]
        start = find_lasting_start([is_reached for _, is_reached in evaluated])
        return None if start is None else evaluated[start][0]

    def _read_costs(
        self, trial: ExperimentTrial, row: JsonRow, summary: Summary
    ) -> dict[str, float | None]:
        """Return the costs of a trial up to a line of its metrics, by the keys of `COST_UNITS`."""
        return {
            "wall_s": row["wall_s"],
            "bytes": (row["bytes"]["device_up"] + row["bytes"]["device_down"]) / summary.devices,
            "network_bytes": compute_network_bytes(
                get_bytes_by_link(row, "network_bytes"), summary
            ),
            "joules": get_joules(row),
        }


def _lacks_late_devices(row: JsonRow) -> bool:
    coverage = Coverage.from_record(row)
    return coverage is not None and bool(coverage.late)


def _format_cost(key: str, value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value / 1e6:.3g}" if key.endswith("bytes") else f"{value:.5g}"
