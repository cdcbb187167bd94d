"""The sections of a report: tables and charts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from html import escape
from itertools import pairwise

from hierfl.config.dotted import dotted
from hierfl.report.chart import AXES, Points, Series, captioned, line_chart
from hierfl.runs.results import EVENTS, MAIN_METRICS, RunResult
from hierfl.units import duration, metric_text, size

LINKS = {
    "device_up": "devices to edges",
    "device_down": "edges to devices",
    "edge_up": "edges to cloud or region",
    "edge_down": "cloud or region to edges",
    "region_up": "regions to cloud",
    "region_down": "cloud to regions",
}
WITHOUT_EDGES = {"device_up": "devices to cloud", "device_down": "cloud to devices"}
MAX_EVENTS = 200
"""The most events of a run that are shown; the run folder has all."""
MAX_ITEMS = 3
"""The most items of a list, such as an edge's devices, that a table shows."""
NO_METRIC = {"round", "steps", "wall_s", "lr"}

Column = Sequence[tuple[str, object]]
"""The name and the value of each row. Names may repeat: a metric may be called "time"."""


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table of texts, whose first column has the names of the rows."""
    head = "".join(f"<th>{escape(text)}</th>" for text in heads)
    body = "".join(
        f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in row)}</tr>" for row in rows
    )
    return f'<div class="scroll"><table><tr>{head}</tr>{body}</table></div>'


def _by_run(runs: Sequence[RunResult], columns: Iterable[Column]) -> str:
    """Return a table with one column per run, all with the same names, without empty rows."""
    rows = ([row[0][0], *(_text(value) for _, value in row)] for row in zip(*columns, strict=True))
    return table(["", *(run.label for run in runs)], (row for row in rows if any(row[1:])))


def results(runs: Sequence[RunResult]) -> str:
    """Return the table of the runs' results."""
    names, digits = metric_names(runs), 64 if len(runs) == 1 else 12

    def column(run: RunResult) -> Column:
        summary, metrics, simulated = run.summary or {}, run.metrics, run.config.is_simulated
        return [
            ("algorithm", run.config.algorithm.name),
            ("model", run.config.model_name),
            ("parameters", summary.get("parameters")),
            ("rounds done", len(metrics)),
            *((words(name), _shown(name, metrics.last(name))) for name in names),
            ("worst device", _last_worst(run)),
            ("time", duration(metrics[-1]["wall_s"]) + " simulated" * simulated if metrics else ""),
            ("steps per second", summary.get("steps_per_s")),
            ("payload of a device", size(run.axis("bytes")[-1]) if metrics else ""),
            ("model SHA-256", summary.get("model_sha256", "")[:digits]),
        ]

    return _by_run(runs, map(column, runs))


def _last_worst(run: RunResult) -> str:
    """Return the worst device's last metric, if devices have evaluated the model."""
    match run.metrics.last("worst"):
        case {"metric": str(metric), "value": int() | float() as value, "edge": str(edge)}:
            return f"{metric} {metric_text(metric, value)}, at {edge}"
    return ""


def _shown(metric: str, value: object) -> str:
    return metric_text(metric, value) if isinstance(value, int | float) else ""


def traffic(runs: Sequence[RunResult]) -> str:
    """Return the table of the bytes that were sent on each kind of link."""
    links = LINKS if any(len(run.config.tree.shape) > 1 for run in runs) else WITHOUT_EDGES

    def cell(run: RunResult, link: str) -> str:
        sent = run.bytes.get(link)
        if sent is None:
            return ""
        full = (run.summary or {}).get("float32", {}).get(link)
        return size(sent) + (f" (float32: {size(full)}, {full / sent:.3g}x)" if full else "")

    def column(run: RunResult) -> Column:
        total = size(sum(run.bytes.values())) if run.bytes else ""
        return [*((name, cell(run, link)) for link, name in links.items()), ("all links", total)]

    return _by_run(runs, map(column, runs))


def events(runs: Sequence[RunResult]) -> str:
    """Return a table of the nodes' events, run by run."""
    rows = [
        [f"{prefix}{event['wall_s']:.1f} s", event["node"], event["what"]]
        for run in runs
        for prefix in ([f"{run.label}, "] if len(runs) > 1 else [""])
        for event in run.events[:MAX_EVENTS]
    ]
    left_out = sum(max(0, len(run.events) - MAX_EVENTS) for run in runs)
    more = f"<p>{left_out:,} more events are in {EVENTS}.</p>" if left_out else ""
    return table(["time", "node", "event"], rows) + more if rows else ""


def faults(runs: Sequence[RunResult]) -> str:
    """Return a table of the faults that have occurred in any run."""
    counts = [(run.summary or {}).get("faults", {}) for run in runs]
    kinds = dict.fromkeys(kind for one in counts for kind in one if one[kind])
    columns = ([(kind, one.get(kind)) for kind in kinds] for one in counts)
    return _by_run(runs, columns) if kinds else ""


def differences(runs: Sequence[RunResult]) -> str:
    """Return the table of the configuration keys that differ; empty for a single run."""
    if len(runs) < 2:
        return ""
    flat = [dotted(run.config.model_dump(mode="json")) for run in runs]
    keys = dict.fromkeys(key for one in flat for key in one)
    other = [key for key in keys if len({repr(one.get(key)) for one in flat}) > 1]
    columns = ([(key, one.get(key, "-")) for key in other] for one in flat)
    return _by_run(runs, columns) if other else "<p>Nothing.</p>"


def configurations(runs: Sequence[RunResult]) -> str:
    """Return the configuration of each run, folded."""
    return "".join(
        f"<details><summary>{escape(run.label)}</summary><pre><code>"
        f"{escape(run.config.to_yaml())}</code></pre></details>"
        for run in runs
    )


def _text(value: object) -> str:
    match value:
        case None:
            return ""
        case float():
            return f"{value:.4g}"
        case int():
            return f"{value:,}"
        case list():
            left_out = len(value) - MAX_ITEMS
            listed = ", ".join(map(str, value[:MAX_ITEMS]))
            return f"{listed} and {left_out} more" if left_out > 0 else listed
    return str(value)


def metric_names(runs: Sequence[RunResult]) -> list[str]:
    """Return the columns with metrics of the model, the main metric first."""
    names = [name for run in runs for name in run.metrics.names() if name not in NO_METRIC]
    first = [*(run.main_metric for run in runs[:1]), *MAIN_METRICS]
    return [name for name in dict.fromkeys([*first, *names]) if name in names]


def words(column: str) -> str:
    """Return a column of the metrics as text: "train loss" for train_loss; yours are unchanged."""
    return column.replace("_", " ") if column in ("train_loss", "mean_iou") else column


# -- charts ----------------------------------------------------------------------------------------


def chart(
    runs: Sequence[RunResult],
    caption: str,
    points: Callable[[RunResult], Points],
    x: str,
    y: str,
    from_zero: bool = False,
) -> str:
    """Return a chart with each run's points; see `line_chart`. One run's time has its events."""
    marks = runs[0].events[:MAX_EVENTS] if len(runs) == 1 else ()
    series = [Series(run.label, points(run)) for run in runs]
    return captioned(caption, line_chart(series, x, y, marks, from_zero))


def side_by_side(*charts: str) -> str:
    """Return charts in a grid."""
    return f'<div class="charts">{"".join(charts)}</div>'


def metric_charts(runs: Sequence[RunResult]) -> str:
    """Return the charts of all metrics; the main metric has one for each x axis."""
    names = metric_names(runs)
    if not names:
        are_done = all(run.summary for run in runs)
        said = "There were no rounds of training." if are_done else "No round is done yet."
        return f'<p class="empty">{said}</p>'
    drawn = [
        chart(runs, f"{words(y)} against {AXES[x][0]}", partial(_curve, x, y), x, y)
        for y in names
        for x in (("round", "bytes", "wall_s") if y == names[0] else ("round",))
    ]
    if any(map(_worst, runs)):
        metric = runs[0].config.evaluate.metric
        drawn.append(chart(runs, f"{words(metric)} of the worst device", _worst, "round", metric))
    return side_by_side(*drawn)


def _curve(x: str, y: str, run: RunResult) -> Points:
    return [*zip(*run.curve(x, y), strict=True)] if y in run.metrics.names() else []


def _worst(run: RunResult) -> Points:
    """Return the rounds in which devices have evaluated the model, and the worst one's metric."""
    found = ((row["round"], row.get("worst", {}).get("value")) for row in run.metrics)
    return [(round_, value) for round_, value in found if value is not None]


def pace_charts(runs: Sequence[RunResult]) -> str:
    """Return the charts of the time per step and of the number of devices, if there are rounds."""
    if not any(run.metrics for run in runs):
        return ""
    least = "Least number of devices in a step"
    return side_by_side(
        chart(runs, "Milliseconds per step", _step_times, "round", "ms", from_zero=True),
        chart(runs, least, _participants, "wall_s", "devices", from_zero=True),
    )


def _step_times(run: RunResult) -> Points:
    """Return the rounds, and the mean time of a step in each round in milliseconds."""
    return [
        (row["round"], 1000 * (row["wall_s"] - before["wall_s"]) / steps)
        for before, row in pairwise([{"steps": 0, "wall_s": 0.0}, *run.metrics])
        if (steps := row["steps"] - before["steps"]) > 0
    ]


def _participants(run: RunResult) -> Points:
    """Return the times of the rounds, and the least number of devices in a step of each."""
    return [(row["wall_s"], sum(row["quorum"].values())) for row in run.metrics if "quorum" in row]
