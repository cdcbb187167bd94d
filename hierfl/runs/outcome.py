"""What has come of a run. Every view renders this outcome, so that no two views can disagree.

Each part is read when it is first needed, and none needs config.yaml: `hierfl deploy status` has
only an outline of a run folder, in which the large files are empty.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from hierfl.config.stored_config import read_stored_config
from hierfl.file_names import RunFiles
from hierfl.findings import Finding
from hierfl.raw_config import get_dotted_value
from hierfl.records.coverage import COVERAGE_KEY, Coverage
from hierfl.records.events import RunEvent, read_events
from hierfl.records.json_files import JsonRow
from hierfl.records.metrics import (
    choose_main_metric,
    get_column_name,
    get_line_metrics,
    get_metric_columns,
    read_metrics,
)
from hierfl.records.scored_models import ScoredModel, get_last_model, read_best_model
from hierfl.records.status import find_status, walk_nodes
from hierfl.records.summary import Summary
from hierfl.records.summary_file import find_summary
from hierfl.records.warnings import list_result_findings
from hierfl.runs.costs import summarize_node_costs
from hierfl.runs.failure import read_failure
from hierfl.runs.node_table import NodeTable, read_node_table
from hierfl.runs.slow_devices import find_slow_nodes, measure_answer_times, measure_round_times
from hierfl.telemetry.progress import NodeCostMetrics

_COMPARED_CHARS = 200
"""How much of a node's error must recur in the run's failure; each relay may shorten the error."""


@dataclass(frozen=True)
class FailureCause:
    """Why the last attempt at a run has failed.

    Attributes:
        cause: the error, with its advice on further lines.
        node: the node below the cloud whose own error has ended the run; "" if there is none.
    """

    cause: str
    node: str = ""


@dataclass(frozen=True)
class BetterRound:
    """An earlier round whose model was better than the run's last model.

    Attributes:
        round: the round after which that model was evaluated.
        metric: the name of the metric by which the models were compared.
        value: that model's metric.
        last_value: the last model's metric; None if it is not finite.
        has_same_devices: whether the same devices have evaluated both models.
    """

    round: int
    metric: str
    value: float
    last_value: float | None
    has_same_devices: bool


class RunOutcome:
    """The state and the result of a run.

    Args:
        folder: the run folder.
        summary: the run's summary; None: the run is not finished.
        lines: the lines of metrics.jsonl; None: they are read if they are needed.
        events: the lines of events.jsonl, likewise.
        metric: the run's `evaluate.metric`, likewise.
    """

    def __init__(
        self,
        folder: Path,
        summary: Summary | None,
        lines: Sequence[JsonRow] | None = None,
        events: Sequence[JsonRow] | None = None,
        metric: str | None = None,
    ) -> None:
        self.folder = folder
        self.summary = summary
        self._given_lines = lines
        self._given_events = events
        self._given_metric = metric

    @classmethod
    def from_folder(cls, folder: Path) -> RunOutcome:
        """Return the outcome in a run folder; a run with a damaged summary is not finished."""
        return cls(folder, find_summary(folder))

    @property
    def is_finished(self) -> bool:
        """Whether the run has reached its end."""
        return self.summary is not None

    @cached_property
    def failure(self) -> FailureCause | None:
        """Why an unfinished run has ended; None if it has not failed, or could not say."""
        if self.is_finished or not (cause := read_failure(self.folder)):
            return None
        status = find_status(self.folder / RunFiles.STATUS)
        # Each parent passes a child's error on, so the last node that has it is where it began.
        for node in reversed([*walk_nodes(status["edges"] if status else ())]):
            error = node["why"]
            if node["state"] == "abstaining" and error and error[:_COMPARED_CHARS] in cause:
                advice = cause.partition("\n")[2]
                return FailureCause(f"{node['name']}: {error}\n{advice}".strip(), node["name"])
        return FailureCause(cause)

    @cached_property
    def last_model(self) -> ScoredModel | None:
        """The final model; before the end, the last evaluated one, or None."""
        summary = self.summary
        final = get_last_model(self.folder, summary) if summary else None
        # An earlier score is not that of the final model. But a Flower app, whose model has no
        # hash, need not evaluate its last round.
        if summary and (summary.figures or summary.model_sha256):
            return final
        for line in reversed(self._lines):
            if metrics := get_line_metrics(line):
                file = final.file if final else self.folder / RunFiles.LATEST_WEIGHTS
                return ScoredModel(file, line["round"], metrics, Coverage.from_record(line))
        return final

    @cached_property
    def best_model(self) -> ScoredModel | None:
        """The model that `evaluate.keep_best` has saved; None if there is none."""
        best = read_best_model(self.folder, self.summary)
        if best is None or self.is_finished:
            return best
        # Until there is a summary, only the round's line says which samples were evaluated.
        line = next((line for line in self._lines if line["round"] == best.round), {})
        return replace(best, coverage=Coverage.from_record(line) or best.coverage)

    @property
    def model(self) -> ScoredModel | None:
        """The model that counts, which `hierfl predict` uses: the best one, or else the last."""
        return self.best_model or self.last_model

    @property
    def has_earlier_best(self) -> bool:
        """Whether the model that counts is of an earlier round than the last model."""
        best = self.best_model
        return bool(best and self.last_model and best.round < self.last_model.round)

    @property
    def better_round(self) -> BetterRound | None:
        """The best round of a finished run, also if its model was not saved; None: the last one."""
        summary = self.summary
        if summary is None or not (best := summary.best):
            return None
        if best.get("round") in (None, summary.rounds):
            return None
        for metric, last_value in summary.figures.items():
            # A user's metric named `round` has another key than the round itself.
            value = best.get(get_column_name(metric) if metric == "round" else metric)
            if value is not None and value != last_value:
                has_same_devices = COVERAGE_KEY not in best
                return BetterRound(best["round"], metric, value, last_value, has_same_devices)
        return None

    @cached_property
    def main_metric(self) -> str:
        """The column that leads all views; see `choose_main_metric`."""
        stored = self.summary and self.summary.main_metric
        if self.summary and stored in get_metric_columns(self.summary.figures):
            return str(stored)
        evaluations = [
            self.summary.figures if self.summary else {},
            *map(get_line_metrics, self._lines),
        ]
        known = {
            name: value
            for metrics in evaluations
            for name, value in metrics.items()
            if value is not None
        }
        chosen = self._given_metric or get_dotted_value(
            read_stored_config(self.folder), "evaluate.metric"
        )
        return choose_main_metric(get_metric_columns(known), str(chosen or "loss"))

    @property
    def score(self) -> float | None:
        """The main metric of the model that counts; None if it is unknown or not finite."""
        return self.model.columns.get(self.main_metric) if self.model else None

    @property
    def final_columns(self) -> dict[str, float | None]:
        """The metrics of a finished run's model by column, and `wall_s`; else {}."""
        if self.summary is None or self.model is None:
            return {}
        return self.model.columns | {"wall_s": self.summary.wall_s}

    @property
    def device_payload(self) -> float | None:
        """The bytes that a device of a finished run has sent and received, on average."""
        if self.summary is None or not self.summary.devices:
            return None
        sent = self.summary.bytes
        return (sent["device_up"] + sent["device_down"]) / self.summary.devices

    @cached_property
    def nodes(self) -> NodeTable:
        """The rows of nodes.csv."""
        return read_node_table(self.folder / RunFiles.NODES)

    @cached_property
    def node_costs(self) -> dict[str, NodeCostMetrics]:
        """Each node's resource metrics over the whole run."""
        return summarize_node_costs(self._lines)

    @cached_property
    def slow_devices(self) -> dict[str, float]:
        """How many times as long as the others each slow device takes, the slowest first."""
        summary = self.summary
        seconds = measure_round_times(self.nodes)
        answer_s = measure_answer_times(self.node_costs)
        # With a quorum, the fast devices take more steps, and so are as busy as the slow ones.
        may_have_quorum = summary is None or bool(summary.device_shares)
        if len(answer_s) > 1 and (may_have_quorum or not seconds):
            seconds = answer_s
        slow = find_slow_nodes(seconds)
        # The cloud has seen more, such as simulated times, or that most devices are slow.
        if summary and (
            waits := summary.late_advice or summary.batch_advice or summary.slow_devices
        ):
            slow = {name: slow.get(name, waits["time_ratio"]) for name in waits["awaited"]} | slow
        return slow

    @cached_property
    def events(self) -> list[tuple[RunEvent, float | None]]:
        """The events in order; one that ends a node's outage comes with the outage's seconds."""
        lines = self._given_events
        if lines is None:
            lines = read_events(self.folder / RunFiles.EVENTS)[0]
        gone_at: dict[str, float] = {}
        events: list[tuple[RunEvent, float | None]] = []
        for event in map(RunEvent.from_json, lines):
            # A restart sets `wall_s` back, so only the dates tell how long an outage was.
            began_at = None
            if event.kind == "gone":
                gone_at.setdefault(event.node, event.at)
            elif event.kind in ("back", "restart", "move"):
                began_at = gone_at.pop(event.node, event.since)
            events.append((event, max(event.at - began_at, 0.0) if began_at else None))
        return events

    @cached_property
    def findings(self) -> list[Finding]:
        """The warnings about the result; for a run that is not finished, those so far."""
        return list_result_findings(self.folder, self.summary)

    @cached_property
    def _lines(self) -> Sequence[JsonRow]:
        if self._given_lines is not None:
            return self._given_lines
        return read_metrics(self.folder / RunFiles.METRICS)[0]
