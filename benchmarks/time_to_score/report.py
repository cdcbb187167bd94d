"""The benchmark's tables and its chart."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import fmean

from benchmarks._stored_results import Result
from benchmarks.time_to_score.clock import simulate_rounds
from benchmarks.time_to_score.conditions import (
    FIXED_TIME_S,
    SEEDS,
    TARGET_ACCURACY,
    TUNING_ACCURACY,
    Cell,
)
from benchmarks.time_to_score.curves import Curve
from benchmarks.time_to_score.recipes import Recipe
from benchmarks.time_to_score.search import tune
from benchmarks.time_to_score.study import (
    ADVISED_LION,
    BASELINES,
    LATE_LION,
    LION,
    Method,
    MethodInCell,
    Study,
    list_searches,
)
from hierfl.experiments.table_formats import format_markdown_table

CellCurves = Mapping[Method, Sequence[Curve]]
"""For each method, a curve for each seed."""

CHART_COLOURS = {BASELINES[0]: "C0", LION: "C1", LATE_LION: "C2"}
"""Float32 has matplotlib's first colour in all figures of the manual."""


def format_times(curves: Sequence[Curve]) -> str:
    """Return the mean and range of the seconds to the target, or each seed's if one misses it.

    A mean of only the seeds that reach the target would flatter the method. A miss has its best
    accuracy and the end of its run in brackets.
    """
    seconds = [curve.find_cost(TARGET_ACCURACY)[0] for curve in curves]
    if math.inf not in seconds:
        return f"{fmean(seconds):.1f} ({min(seconds):.1f} to {max(seconds):.1f})"
    parts = []
    for time, curve in zip(seconds, curves, strict=True):
        miss = f"missed ({max(curve.accuracy):.1%} in {curve.seconds[-1]:.0f} s)"
        parts.append(miss if time == math.inf else f"{time:.1f}")
    return ", ".join(parts)


def format_cell(study: Study, cell: Cell, curves_by_method: CellCurves) -> str:
    """Return a cell's table."""
    rows = []
    for method, curves in curves_by_method.items():
        megabytes = fmean(curve.find_cost(TARGET_ACCURACY)[1] for curve in curves) / 1e6
        accuracy = fmean(curve.find_accuracy(FIXED_TIME_S) for curve in curves)
        real_runs = sum(curve.is_real for curve in curves)
        recipe = study.choose_recipe(method, cell)
        times = format_times(curves)
        # The time limit may have stopped a run.
        if real_runs and megabytes == math.inf and not recipe.counts_late_ballots:
            whole_runs = [study.simulate_curve(recipe, cell, seed) for seed in SEEDS]
            times += f"; simulated to the end: {format_times(whole_runs)}"
        final = ""
        if MethodInCell(method, cell).is_headline:
            scores = [study.measure_final_accuracy(recipe, cell, seed) for seed in SEEDS]
            final = f"{fmean(scores):.1%}"
        figures = [times, f"{accuracy:.1%}", final, f"{megabytes:.2f}", str(real_runs)]
        rows.append([method.name, *figures, recipe.describe()])
    target = f"{TARGET_ACCURACY:.0%}"
    header = [
        f"{cell.title}, {cell.link}",
        f"s to {target}",
        f"at {FIXED_TIME_S:g} s",
        "final score",
        f"a device's MB to {target}",
    ]
    return format_markdown_table([*header, "real runs", "settings"], rows)


def format_ratios(curves_by_method: CellCurves) -> str:
    """Return the mean time of `ef-lion` as a share of the faster FedAvg's, and of its own."""
    seconds = {
        method: fmean(curve.find_cost(TARGET_ACCURACY)[0] for curve in curves)
        for method, curves in curves_by_method.items()
    }
    fedavg_s = min(seconds[method] for method in BASELINES if method in seconds)
    if fedavg_s == math.inf:
        return "no ratio, since FedAvg has missed the target"
    lines = [f"{LION.name}: {seconds[LION] / fedavg_s:.2f} of FedAvg's time"]
    for method in (ADVISED_LION, LATE_LION):
        if own_s := seconds.get(method):
            shares = f"{own_s / fedavg_s:.2f} of FedAvg's time, {own_s / seconds[LION]:.2f}"
            lines.append(f"{method.name}: {shares} of the time without them")
    return "\n".join(lines)


def format_searches(cell: Cell, methods: Iterable[Method], out: Path) -> str:
    """Return each search's number of trials, and how many neighbours of its best are untried."""
    lines = []
    for algorithm in list_searches(cell, methods):
        search = tune(algorithm, cell, out)
        counts = f"{len(search.ranks)} trials, {len(search.untried)} neighbours untried"
        if search.ranks[search.best][0] == math.inf:
            counts += f"; none has reached {TUNING_ACCURACY:.0%}"
        lines.append(f"{algorithm}: {counts}")
    return "\n".join(lines)


def format_real_runs(study: Study, measured: Sequence[MethodInCell]) -> str:
    """Return how well the real runs have kept their times, and how well the clock predicts them."""
    rows = []
    for method, cell in measured:
        recipe = study.choose_recipe(method, cell)
        runs = [run for seed in SEEDS if (run := study.load_real_run(recipe, cell, seed))]
        if not runs:
            continue
        errors = (
            ["", ""] if recipe.counts_late_ballots else _format_clock_errors(recipe, cell, runs)
        )
        rows.append(
            [
                f"{cell.name}: {method.name}",
                f"{max(run['device_lateness'] for run in runs):.1%}",
                f"{1000 * max(run['link_lateness_s'] for run in runs):.2f}",
                f"{max(run['load'] for run in runs):.1f}",
                str(sum(run["attempt"] - 1 for run in runs)),
                *errors,
            ]
        )
    header = ["worst real run", "gradients late", "links late, ms", "load", "repeated"]
    return format_markdown_table([*header, "simulated time", "simulated bytes"], rows)


def _format_clock_errors(recipe: Recipe, cell: Cell, runs: Sequence[Result]) -> list[str]:
    """Return by how much the simulated time and bytes exceed those of real runs."""
    costs = [simulate_rounds(recipe, cell, len(run["seconds"])) for run in runs]
    real_s = sum(run["seconds"][-1] for run in runs)
    real_bytes = sum(run["ip_bytes"][-1] for run in runs)
    return [
        f"{sum(cost.seconds for cost in costs) / real_s - 1:+.1%}",
        f"{sum(cost.ip_bytes for cost in costs) / real_bytes - 1:+.1%}",
    ]


def draw_curves(curves_by_cell: Mapping[Cell, CellCurves], file: Path) -> None:
    """Draw each seed's accuracy against time, with a panel for each cell."""
    from matplotlib.figure import Figure

    rows = math.ceil(len(curves_by_cell) / 2)
    figure = Figure((10, 2.9 * rows + 0.6), layout="constrained")
    lines_by_name = {}
    for number, (cell, curves_by_method) in enumerate(curves_by_cell.items(), 1):
        panel = figure.add_subplot(rows, 2, number)
        for method, colour in CHART_COLOURS.items():
            for curve in curves_by_method.get(method, ()):
                percent = [100 * accuracy for accuracy in curve.accuracy]
                panel.plot(curve.seconds, percent, color=colour, linewidth=1)
                lines_by_name[method.name] = panel.plot([], [], color=colour)[0]
        panel.axhline(100 * TARGET_ACCURACY, color="black", linestyle=":")
        panel.set(title=cell.title, xlim=(0, 50), ylim=(74, 88))
        panel.set(xlabel="seconds", ylabel="test accuracy, %")
    figure.legend(lines_by_name.values(), lines_by_name.keys(), loc="outside lower center", ncols=3)
    figure.savefig(file, dpi=90)
