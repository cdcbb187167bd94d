"""The charts of a report: metrics, time per step and participation."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise

from hierfl.report.chart import (
    X_AXIS_FORMATS,
    ChartPoints,
    ChartSeries,
    render_event_legend,
    render_figure,
    render_legend,
    render_line_chart,
)
from hierfl.report.run_series import SeriesRun
from hierfl.report.sections import (
    MAX_EVENTS,
    format_column_label,
    list_metric_columns,
)
from hierfl.runs.results import RunResult

MAIN_CHART_WIDTH = 900
"""The width of the main chart on wide screens; see `render_line_chart`."""


def render_runs_chart(
    runs: Sequence[RunResult],
    caption: str,
    points: Callable[[RunResult], ChartPoints],
    x: str,
    y: str,
    from_zero: bool = False,
) -> str:
    """Render an HTML figure with one curve per run; see `render_line_chart`.

    `points` returns a run's curve. For a single run, a time axis also shows the run's events.
    If no run has points, the result is "".
    """
    marks = runs[0].events[:MAX_EVENTS] if len(runs) == 1 else ()
    series = [ChartSeries(run.label, points(run)) for run in runs]
    if not any(curve.points for curve in series):
        return ""
    chart = render_line_chart(series, x, y, marks, from_zero)
    legend = render_event_legend(marks) if x == "wall_s" else ""
    return render_figure(caption, chart, _render_runs_legend(runs), legend)


def _render_runs_legend(runs: Sequence[RunResult]) -> str:
    return render_legend([run.label for run in runs]) if len(runs) > 1 else ""


def render_main_chart(runs: Sequence[RunResult]) -> str:
    """Render the main metric over the rounds as a wide HTML figure; "" if there is no metric."""
    names = list_metric_columns(runs)
    if not names:
        return ""
    metric = names[0]
    series = [ChartSeries(run.label, _get_metric_points("round", metric, run)) for run in runs]
    return render_figure(
        f"{format_column_label(metric)} against round",
        _render_wide_chart(series, "round", metric),
        _render_runs_legend(runs),
    )


def render_series_chart(series: Sequence[SeriesRun]) -> str:
    """Render the finished runs' scores over their numbers as a wide HTML figure; "" without any."""
    finished = [run for run in series if run.result.summary is not None]
    if not finished:
        return ""
    metric = finished[-1].score_metric
    points = [
        (int(run.result.folder.name), score)
        for run in finished
        if (score := run.read_score(metric)) is not None
    ]
    label = format_column_label(metric)
    chart = _render_wide_chart([ChartSeries(label, points)], "run", metric)
    return render_figure(f"{label} of each finished run", chart)


def _render_wide_chart(series: Sequence[ChartSeries], x: str, y: str) -> str:
    # Text scales with an SVG, so a wide one would be unreadable on a phone.
    wide = render_line_chart(series, x, y, width=MAIN_CHART_WIDTH)
    narrow = render_line_chart(series, x, y)
    return f'<div class="wide">{wide}</div><div class="narrow">{narrow}</div>'


def render_chart_grid(*charts: str) -> str:
    """Arrange rendered charts in an HTML grid."""
    return f'<div class="charts">{"".join(charts)}</div>'


def render_metric_charts(runs: Sequence[RunResult]) -> str:
    """Render an HTML chart per metric; the main metric is drawn over bytes and time.

    `render_main_chart` draws the main metric over the rounds. A metric that repeats another one, as
    the loss often repeats the mse, gets no chart.
    """
    names: list[str] = []
    for name in list_metric_columns(runs):
        if not any(all(_is_same_curve(run, name, other) for run in runs) for other in names):
            names.append(name)
    if not names:
        return ""
    drawn = [
        render_runs_chart(
            runs,
            f"{format_column_label(y)} against {X_AXIS_FORMATS[x][0]}",
            partial(_get_metric_points, x, y),
            x,
            y,
        )
        for y in names
        for x in (("bytes", "wall_s") if y == names[0] else ("round",))
    ]
    # A single device is its own worst one.
    if any(
        _get_worst_device_points(run) and (run.summary or {}).get("devices") != 1 for run in runs
    ):
        metric = runs[0].config.evaluate.metric
        drawn.append(
            render_runs_chart(
                runs,
                f"{format_column_label(metric)} of the worst device",
                _get_worst_device_points,
                "round",
                metric,
            )
        )
    drawn.append(render_runs_chart(runs, "Learning rate", _get_rate_points, "round", "lr", True))
    return render_chart_grid(*drawn)


def _get_rate_points(run: RunResult) -> ChartPoints:
    """Return (round, learning rate) for each round; a Flower app's rates are not known."""
    return [(row["round"], row["lr"]) for row in run.metrics if row.get("lr") is not None]


def _is_same_curve(run: RunResult, first: str, second: str) -> bool:
    """Return whether two metrics differ only in their unit, as the mse and a standardized one."""
    curve, reference = (dict(_get_metric_points("round", name, run)) for name in (first, second))
    total = sum(reference.values())
    # Any two single points would be multiples of each other.
    factor = sum(curve.values()) / total if total and len(curve) > 1 else 1
    return curve.keys() == reference.keys() and all(
        math.isclose(curve[round_], factor * reference[round_], rel_tol=1e-4) for round_ in curve
    )


def _get_metric_points(x: str, y: str, run: RunResult) -> ChartPoints:
    return [*zip(*run.curve(x, y), strict=True)] if y in run.metrics.names() else []


def _get_worst_device_points(run: RunResult) -> ChartPoints:
    """Return (round, the worst device's metric) for each round in which devices evaluated."""
    found = ((row["round"], row.get("worst", {}).get("value")) for row in run.metrics)
    return [(round_, value) for round_, value in found if value is not None]


def render_pace_charts(runs: Sequence[RunResult]) -> str:
    """Return the charts of the time per step and of the number of devices, if there are rounds."""
    if not any(run.metrics for run in runs):
        return ""
    devices_caption = "Minimum number of devices in a step"
    return render_chart_grid(
        render_runs_chart(
            runs, "Milliseconds per step", _get_step_time_points, "round", "ms", from_zero=True
        ),
        render_runs_chart(
            runs, devices_caption, _get_participation_points, "wall_s", "devices", from_zero=True
        ),
    )


def _get_step_time_points(run: RunResult) -> ChartPoints:
    """Return the rounds, and the mean time of a step in each round in milliseconds."""
    return [
        (row["round"], 1000 * (row["wall_s"] - before["wall_s"]) / steps)
        for before, row in pairwise([{"steps": 0, "wall_s": 0.0}, *run.metrics])
        if (steps := row["steps"] - before["steps"]) > 0
    ]


def _get_participation_points(run: RunResult) -> ChartPoints:
    """Return (time, minimum number of devices in a step) for each round."""
    return [(row["wall_s"], sum(row["quorum"].values())) for row in run.metrics if "quorum" in row]
