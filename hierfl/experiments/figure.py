"""Draws the figure of `hierfl compare` and `hierfl sweep`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from hierfl.experiments.table import TOPOLOGY_SPLIT, get_ranking_metric, has_comparable_times
from hierfl.experiments.trials import ExperimentTrial, filter_trials, list_setting_values
from hierfl.report.plot import build_runs_panel, write_panels
from hierfl.report.run_groups import label_settings
from hierfl.runs.folder import report_write_errors
from hierfl.runs.results import ENERGY_AXIS, RunResult, load_run_result

PLOT_FILE = "accuracy.png"


def label_trial_run(trial: ExperimentTrial, label: str) -> RunResult:
    """Return a trial's run with a label; a run that has lacked a node gets a separate curve."""
    suffix = " (incomplete)" if trial.describe_losses() else ""
    return replace(load_run_result(trial.folder), label=label + suffix)


def label_sweep_runs(trials: Sequence[ExperimentTrial]) -> dict[str, list[RunResult]]:
    """Return a sweep's finished runs as one untitled column, each labelled with its setting."""
    labels = label_settings([trial.setting for trial in trials])
    runs = [
        label_trial_run(trial, label or trial.config.name)
        for trial, label in zip(trials, labels, strict=True)
        if trial.read_summary()
    ]
    return {"": runs}


def label_comparison_runs(trials: Sequence[ExperimentTrial]) -> dict[str, list[RunResult]]:
    """Return a comparison's finished runs by split, each labelled as its row of the table is."""
    done = [trial for trial in trials if trial.read_summary()]
    columns = {
        split: [
            label_trial_run(trial, trial.label or trial.setting["algorithm"])
            for trial in filter_trials(done, split=split)
        ]
        for split in list_setting_values(trials, "split")
    }
    if [*columns] == [TOPOLOGY_SPLIT]:  # this title would say nothing
        return {"": columns[TOPOLOGY_SPLIT]}
    return columns


def write_sweep_plot(trials: Sequence[ExperimentTrial], file: Path) -> str:
    """Write a sweep's figure, with a curve for each setting; see `write_experiment_plot`."""
    return write_experiment_plot(trials, label_sweep_runs(trials), file)


def write_comparison_plot(trials: Sequence[ExperimentTrial], file: Path) -> str:
    """Write a comparison's figure, with a column for each split; see `write_experiment_plot`."""
    return write_experiment_plot(trials, label_comparison_runs(trials), file)


def write_experiment_plot(
    trials: Sequence[ExperimentTrial], columns: Mapping[str, Sequence[RunResult]], file: Path
) -> str:
    """Write the ranking metric over steps, bytes, and comparable time and energy, also as PDF.

    Args:
        trials: all trials of the experiment, of which at least one has finished.
        columns: the finished runs of each column of panels, by its title. Runs with equal labels
            make one curve; runs whose metric was never finite are left out.
        file: the picture.

    Returns:
        A line that names the file, or says that matplotlib is missing.
    """
    metric = get_ranking_metric(*trials)
    columns = {
        title: [run for run in runs if metric in run.metrics.names()]
        for title, runs in columns.items()
    }
    drawn = [run for runs in columns.values() for run in runs]
    x_axes = ["steps", "bytes"]
    if has_comparable_times(trials):
        x_axes.append("time")
        if drawn and all(run.has_energy for run in drawn):
            x_axes.append(ENERGY_AXIS)
    rows = [
        [build_runs_panel(runs, x, metric, title) for title, runs in columns.items()]
        for x in x_axes
    ]
    if len(columns) == 1:  # side by side, the panels fit the width of a page
        panels = [panel for (panel,) in rows]
        rows = [panels] if len(panels) <= 3 else [panels[:2], panels[2:]]
    with report_write_errors(file.parent):
        return write_panels(rows, file, file.with_suffix(".pdf")) or f"picture: {file}, also as PDF"
