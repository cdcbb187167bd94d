"""The charts of a report."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise

from hierfl.report.chart import AXES, Mark, Points, Series, captioned, line_chart
from hierfl.report.run_tables import MAX_EVENTS, metric_names, words
from hierfl.runs.results import RunResult


def chart(
    runs: Sequence[RunResult],
    caption: str,
    points: Callable[[RunResult], Points],
    x: str,
    y: str,
    from_zero: bool = False,
) -> str:
    """Return a chart with each run's points; see `line_chart`. One run's time has its events."""
    events = runs[0].events[:MAX_EVENTS] if len(runs) == 1 and x == "wall_s" else ()
    marks = [
        Mark(one["wall_s"], f"{one['wall_s']:.1f} s: {one['node']} {one['what']}", one["bad"])
        for one in events
    ]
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
