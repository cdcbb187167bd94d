"""Converts the state of a run into the JSON data and charts that the live page shows.

A browser receives `build_full_state()`, then its differences, and draws all from that one value.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from hierfl.cloud.views.page.nodes import FINAL_PHASES, NodeSerializer, get_live_costs
from hierfl.cloud.views.page.notice import build_notice
from hierfl.cloud.views.state import EventLine, RunState
from hierfl.cloud.views.summary import format_faults, format_vote_lines
from hierfl.records.coverage import COVERAGE_KEY, Coverage
from hierfl.records.metrics import (
    MAIN_METRICS,
    METRICS_KEY,
    REQUIRED_LINE_KEYS,
    choose_main_metric,
    get_bytes_by_link,
    get_column_name,
    get_line_columns,
)
from hierfl.report.chart import ChartSeries, render_figure, render_legend, render_line_chart
from hierfl.report.sections import format_column_label
from hierfl.runs.costs import format_node_costs, format_run_energy
from hierfl.runs.outcome import RunOutcome
from hierfl.runs.savings import choose_payload_baseline
from hierfl.telemetry.progress import NodeCostMetrics

WORST_PREFIX = "\0worst "
PAYLOAD_KEY = "\0payload"
"""Chart columns: the prefix of the worst device's metric, and the key of all links' payload.
The NUL character keeps them apart from the names of users' metrics."""

EVALUATORS_KEY = "\0evaluators"
MISSING_KEY = "\0missing"
"""Chart columns of an evaluation that lacks devices: how many it covers, and how many it lacks."""

MAX_NODES_WITH_COSTS = 60
"""The maximum number of nodes whose resource metrics the page shows."""


ChartRow = dict[str, float | None]


def build_full_state(state: RunState, rows: Sequence[ChartRow] | None = None) -> dict[str, Any]:
    """Return all that the page shows of a run's state, as JSON data.

    Args:
        state: the state of the run.
        rows: `extract_chart_row` of each line of the history, if the caller has them already.
    """
    config = state.config
    with state.lock:
        lines = [*state.lines]
    return {
        "name": config.name,
        "algorithm": config.algorithm.name,
        "model": config.model_name,
        "first_metrics": [get_column_name(config.evaluate.metric), *MAIN_METRICS],
        "rounds": config.algorithm.rounds,
        "edge_steps": config.algorithm.edge_steps,
        "round_time": config.algorithm.round_seconds,
        "history": [*map(extract_chart_row, state.history)] if rows is None else rows,
        "events": [_serialize_event(line) for line in lines],
        "faults": format_faults(state.summary.faults) if state.summary else "",
        "simulated": config.is_simulated,
        "now": build_current_values(state),
    }


def build_current_values(state: RunState) -> dict[str, Any]:
    """Return the live page's frequently changing values (progress, nodes, traffic) as JSON data."""
    phase = state.phase
    notice = build_notice(state)
    waits = phase == "training" and notice.kind == "waiting"
    costs = get_live_costs(state)
    nodes = NodeSerializer(state, costs, waits)
    parameters = state.forecast.d if state.forecast else 0
    if state.summary:
        parameters = state.summary.parameters
    return {
        "phase": phase,
        "waits": waits,
        "best": _serialize_earlier_best(state.outcome),
        "notice": {**asdict(notice), "lines": [*notice.lines]},
        "d": parameters or None,
        "round": state.round if phase != "waiting" else state.finished_rounds,
        "share": 1.0 if state.summary else state.progress_fraction,
        "seconds": state.run_seconds,
        "left": state.remaining_s if phase == "training" and not waits else None,
        "steps_per_s": None if waits else state.steps_per_s or None,
        "regions": nodes.serialize_regions(),
        "edges": nodes.serialize_edges(),
        "awaited": [] if phase in FINAL_PHASES else state.awaited,
        **_summarize_traffic(state),
        "pace_unit": _choose_pace_unit(state),
        "bytes_round": None if state.summary else _get_last_metrics_line(state).get("round"),
        "recent_payload": state.recent_payload,
        "energy": format_run_energy(state.costs.summarize_energy(state.seconds)),
        "votes": format_vote_lines(state.votes, parameters),
        "costs": _list_node_costs(state, costs),
    }


def _serialize_earlier_best(outcome: RunOutcome | None) -> dict[str, Any] | None:
    """Return the chart row of the model that counts, if that is not the last model."""
    if outcome is None or not outcome.has_earlier_best or outcome.model is None:
        return None
    model = outcome.model
    coverage = model.coverage and model.coverage.to_counts()
    return extract_chart_row(
        {"round": model.round, "bytes": {}, METRICS_KEY: model.metrics, COVERAGE_KEY: coverage}
    )


def _summarize_traffic(state: RunState) -> dict[str, Any]:
    """Return the IP bytes and the payload so far by link, and the payload to compare them with."""
    record: Mapping[str, Any]
    network: Mapping[str, int] | None
    if state.summary:
        record = state.summary.to_json()
        sent = state.summary.bytes
        network = state.summary.network_bytes
    else:
        record = _get_last_metrics_line(state)
        sent = record.get("bytes", {})
        network = get_bytes_by_link(record, "network_bytes")
    is_app = state.config.app is not None
    baseline = choose_payload_baseline(record, is_app=is_app)
    full = baseline.bytes
    if not (full or is_app) and state.forecast and sent:
        full = state.forecast.estimate_float32_bytes(sent)
    return {
        "network_bytes": dict(network or {}),
        "bytes": dict(sent),
        "baseline": baseline.description if full else "",
        "baseline_bytes": {link: full.get(link, 0) for link in sent},
    }


def _choose_pace_unit(state: RunState) -> str:
    """Return what `steps_per_s` counts; hierfl does not see the steps of a Flower app."""
    if state.config.app is None:
        return "steps"
    return "edge rounds" if state.config.steps_after(1) > 1 else "rounds"


def _list_node_costs(state: RunState, costs: Mapping[str, NodeCostMetrics]) -> list[list[str]]:
    """Return [name, resource metrics as text] in tree order; the slowest nodes if too many."""
    # Nodes without a response time, such as the cloud and edges, sort first.
    slowest_first = sorted(costs, key=lambda name: -costs[name].get("answer_s", math.inf))
    shown = set(slowest_first[:MAX_NODES_WITH_COSTS])
    return [[name, format_node_costs(costs[name])] for name in state.nodes if name in shown]


def render_charts(history: Sequence[Mapping[str, Any]], metric: str = "loss") -> dict[str, str]:
    """Return the charts of the lines of metrics.jsonl as HTML, for each x axis.

    The main metric comes first, given `evaluate.metric` as `metric`. The loss follows, together
    with the training loss. Each chart also shows the worst device's value, if that is known.
    """
    rows: list[dict[str, Any]] = [extract_chart_row(line) for line in history]
    found = dict.fromkeys(name for row in rows for name in row)
    others = REQUIRED_LINE_KEYS | {"loss", "train_loss", "lr"}
    # A leading NUL marks the keys that this module adds to a row; they get no chart of their own.
    names = [name for name in found if name not in others and not name.startswith("\0")]
    order = [choose_main_metric(names, metric), *MAIN_METRICS]
    names.sort(key=lambda name: [*order, name].index(name))
    names.insert(1, "loss")

    def chart(name: str, x: str, key: str) -> str:
        columns = [name]
        if name == "loss":
            columns.append("train_loss")
        columns.append(WORST_PREFIX + name)
        series = []
        for column in columns:
            points = [(row[key], row[column]) for row in rows if row.get(column) is not None]
            if points:
                series.append(ChartSeries(format_column_label(column.lstrip("\0")), points))
        labels = [curve.label for curve in series]
        legend_html = "" if labels == [format_column_label(name)] else render_legend(labels)
        return (
            render_figure(name, legend_html, render_line_chart(series, x, name)) if series else ""
        )

    axes = {"round": "round", "wall_s": "wall_s", "bytes_all": PAYLOAD_KEY}
    return {x: "".join(chart(name, x, key) for name in names) for x, key in axes.items()}


def diff_states(before: Any, after: Any) -> Any:
    """Return what turns `before` into `after`; `patched` in page.js applies the result.

    A list holds the one value that replaces `before`. A dict has the differences by key or by
    index, and the new `length` of a list.
    """
    match before, after:
        case dict(), dict() if before.keys() == after.keys():
            changed = (key for key in after if before[key] != after[key])
            return {key: diff_states(before[key], after[key]) for key in changed}
        case list(), list():
            pairs = enumerate(zip([*before, *[...] * len(after)], after, strict=False))
            changes = {str(i): diff_states(old, new) for i, (old, new) in pairs if old != new}
            return changes | ({} if len(before) == len(after) else {"length": [len(after)]})
    return [after]


def _get_last_metrics_line(state: RunState) -> Mapping[str, Any]:
    return get_line_columns(state.history[-1]) if state.history else {}


def _serialize_event(line: EventLine) -> dict[str, Any]:
    return {"at": line.at, "node": line.node, "text": line.text, "bad": line.is_fault}


def extract_chart_row(line: Mapping[str, Any]) -> ChartRow:
    """Return the values of a line of metrics.jsonl that the charts can show, by column.

    The values are the line's own numbers, the worst device's metric, and the payload of all links.
    """
    numbers = {
        name: value
        for name, value in get_line_columns(line).items()
        if value is None
        or (isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value))
    }
    match line.get("worst"):
        case {"metric": str(metric), "value": int() | float() as value}:
            numbers[f"{WORST_PREFIX}{get_column_name(metric)}"] = value
    if (coverage := Coverage.from_record(line)) and coverage.missing:
        numbers |= {EVALUATORS_KEY: coverage.devices, MISSING_KEY: coverage.missing}
    return {**numbers, PAYLOAD_KEY: sum(line["bytes"].values())}
