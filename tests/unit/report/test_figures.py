"""Figures and tables of constructed run folders show what NumPy and a hand calculation give."""

from __future__ import annotations

import csv
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from hierfl.config import load_config
from hierfl.errors import ConfigError
from hierfl.experiments.figure import write_sweep_plot
from hierfl.experiments.table import build_comparison_table, build_sweep_table
from hierfl.experiments.table_targets import parse_target
from hierfl.experiments.trials import ExperimentTrial, make_folder_name
from hierfl.report.plot import PlotCurve, PlotPanel, build_runs_panel, draw_panels, plot_runs
from hierfl.report.run_groups import label_seed_groups
from hierfl.runs.results import load_run_results
from tests.unit.run_folders import write_run

SIMULATED = ("runtime=memory", "speeds={'*': 10ms}")


@pytest.mark.medium
def test_seeds_become_a_mean_and_a_band_with_a_short_label(tmp_path: Path) -> None:
    values = np.random.default_rng(0).uniform(size=(2, 3, 4))
    folders = []
    for name, curves in zip(("hier-sgd", "hier-signsgd"), values, strict=True):
        for seed, curve in enumerate(curves, 1):
            sets = (f"algorithm.name={name}", "algorithm.lr=1e-3", f"seed={seed}")
            folders.append(write_run(tmp_path / "-".join(sets), curve, *sets, *SIMULATED))
    panel = build_runs_panel(label_seed_groups(load_run_results(folders)), "time", "accuracy")
    assert panel.x_label == "simulated time (s)"
    assert [curve.label for curve in panel.curves] == ["hier-sgd", "hier-signsgd"]
    for curve, expected in zip(panel.curves, values, strict=True):
        np.testing.assert_allclose(curve.xs, [2, 4, 6, 8])
        np.testing.assert_allclose(curve.ys, expected.mean(axis=0))
        np.testing.assert_allclose(curve.spread, expected.std(axis=0, ddof=1))


def test_a_mapping_of_a_sweep_is_labelled_by_its_keys_that_vary(tmp_path: Path) -> None:
    def label(*values):
        settings = [f"channel={value}" for value in values]
        parent = tmp_path / str(len(values))
        folders = [
            write_run(parent / make_folder_name(setting), [0.5], setting, "runtime=memory")
            for setting in settings
        ]
        return [run.label for run in label_seed_groups(load_run_results(folders))]

    errors = [f"{{kind: errors, bit_error_rate: {rate}}}" for rate in (0.01, 0.1)]
    assert label(*errors) == ["bit_error_rate=0.01", "bit_error_rate=0.1"]
    assert label(errors[0], "{kind: fsk, snr_db: 3}", "null") == [
        "kind=errors, bit_error_rate=0.01",
        "kind=fsk, snr_db=3.0",
        "channel=null",
    ]


def test_only_other_seeds_of_one_configuration_are_grouped(tmp_path: Path) -> None:
    runs = {
        "sgd-iid-1": ["seed=1"],
        "sgd-iid-2": ["seed=2"],
        "faster": ["seed=3", "algorithm.lr=0.5"],
        "before": ["seed=1", "algorithm.lr=0.1"],
        "after": ["seed=1", "algorithm.lr=0.1"],
        "x-1": ["seed=1", "algorithm.lr=0.2"],
        "x-2": ["seed=2", "algorithm.lr=0.2"],
        "x": ["seed=1", "algorithm.lr=0.3"],
    }
    folders = [write_run(tmp_path / name, [0.5], *sets) for name, sets in runs.items()]
    labels = [run.label for run in label_seed_groups(load_run_results(folders))]
    assert labels == [*["sgd-iid"] * 2, "faster", "before", "after", *["x-1 and 1 more"] * 2, "x"]


def test_energy_is_an_axis_of_runs_that_have_it(tmp_path: Path) -> None:
    simulated = write_run(tmp_path / "a", [0.1, None, 0.3], *SIMULATED, joules=2.5)
    runs = load_run_results([simulated, write_run(tmp_path / "b", [0.1], "runtime=process")])
    panel = build_runs_panel(runs[:1], "joules", "accuracy")
    assert panel.x_label == "simulated energy (J)"
    np.testing.assert_allclose(panel.curves[0].xs, [2.5, 7.5])
    with pytest.raises(ConfigError, match="b has not recorded any energy"):
        build_runs_panel(runs, "joules", "accuracy")
    mixed = build_runs_panel(runs, "time", "accuracy")
    assert mixed.x_label == "time (s)"
    assert [curve.label for curve in mixed.curves] == ["a (simulated)", "b"]


def test_the_scales_of_both_axes_can_be_chosen(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    runs = load_run_results([write_run(tmp_path / "a", [0.5, 1.0])])
    (axes,) = plot_runs(runs, "bytes", "accuracy", log_x=False, log_y=True).axes
    assert (axes.get_xscale(), axes.get_yscale()) == ("linear", "log")
    with pytest.raises(ConfigError, match="loss has values of 0 or less"):
        plot_runs(runs, "round", "loss", log_y=True)


def read_tick_labels(axis) -> list[tuple[float, str, object]]:
    """Return the value, the text and the box of each visible label, in the order of the values."""
    axis.figure.draw_without_rendering()
    low, high = axis.get_view_interval()
    return sorted(
        (tick.get_loc(), tick.label1.get_text(), tick.label1.get_window_extent())
        for tick in [*axis.get_major_ticks(), *axis.get_minor_ticks()]
        if low <= tick.get_loc() <= high and tick.label1.get_text()
    )


@pytest.mark.some(2)
@pytest.mark.parametrize("log_x", [True, False])
@pytest.mark.parametrize(
    "sizes", [(15e3, 300e3), (40, 3e9), (1.1e6, 1.9e6), (0.9e6, 1.2e6), (11e6, 26e6), (3600, 3770)]
)
def test_the_ticks_of_bytes_have_true_units_and_do_not_overlap(sizes, log_x: bool) -> None:
    pytest.importorskip("matplotlib")
    panel = PlotPanel([PlotCurve("a", sizes, [0, 1])], "x", "y", log_x=log_x, x_in_bytes=True)
    ticks = read_tick_labels(draw_panels([[panel]]).axes[0].xaxis)
    assert len(ticks) >= 2
    for value, text, _ in ticks:
        number, unit = text.split()
        assert float(number) * 1000 ** ["B", "kB", "MB", "GB"].index(unit) == pytest.approx(value)
    assert all(left[2].x1 < right[2].x0 for left, right in pairwise(ticks))


@pytest.mark.medium
def test_each_axis_that_shows_the_bytes_of_a_run_has_units(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    runs = load_run_results([write_run(tmp_path / "a", [0.5] * 12)])
    (axes,) = plot_runs(runs, "bytes", "bytes.device_up").axes
    assert [text for _, text, _ in read_tick_labels(axes.xaxis)] == ["1 MB", "10 MB"]
    assert [text for _, text, _ in read_tick_labels(axes.yaxis)] == ["5 MB", "10 MB"]
    (axes,) = plot_runs(runs, "round", "accuracy").axes
    assert not any("B" in text for _, text, _ in read_tick_labels(axes.yaxis))


@pytest.mark.some(1)
@pytest.mark.parametrize(("count", "length", "panels"), [(12, 8, 1), (30, 90, 1), (20, 60, 2)])
def test_a_large_legend_is_whole_and_below_the_curves(
    count: int, length: int, panels: int, tmp_path: Path
) -> None:
    pytest.importorskip("matplotlib")
    curves = [PlotCurve(f"{i}{'W' * length}", [1, 2], [0, i]) for i in range(count)]
    figure = draw_panels([[PlotPanel(curves, "x", "y")] * panels])
    figure.savefig(tmp_path / "figure.pdf")
    content = (tmp_path / "figure.pdf").read_bytes()
    assert b"/Type3" not in content and b"/FontFile2" in content
    figure.draw_without_rendering()
    axes = figure.axes[0]
    box = (axes.get_legend() or figure.legends[0]).get_window_extent()
    assert 0 <= box.x0 < box.x1 <= figure.bbox.width
    assert 0 <= box.y0 < box.y1 <= axes.xaxis.label.get_window_extent().y0
    assert axes.bbox.height > 2 * figure.dpi


def write_trials(folder: Path, *sets: str) -> list[ExperimentTrial]:
    curves = {
        # 80% is kept from round 4 on with seed 1, after a spike, and from round 3 with seed 2.
        "steady": ([0.5, 0.8, 0.7, 0.9], [0.5, None, 0.85, 0.9]),
        "lucky": ([0.9, 0.9, 0.9, 0.9], [0.1, 0.2, 0.3, 0.79]),
    }
    trials = []
    for name, seeds in curves.items():
        for seed, curve in enumerate(seeds, 1):
            run = write_run(folder / f"{name}-{seed}", curve, f"seed={seed}", *sets, joules=2.0)
            setting = {"algorithm": name, "split": "iid", "seed": str(seed)}
            trials.append(ExperimentTrial(load_config(None, [*sets]), run, setting))
    return trials


@pytest.mark.parametrize("build_table", [build_sweep_table, build_comparison_table])
def test_time_and_bytes_to_a_target_are_those_by_hand(build_table, tmp_path: Path) -> None:
    table = build_table(write_trials(tmp_path, *SIMULATED), parse_target("80%"))
    assert table.header[-2:] == ["seconds to 80%", "MB to 80%"]
    # (4 rounds x 1 + 3 rounds x 2) / 2 seeds
    assert [row[-2:] for row in table.rows] == [["5", "5"], ["- (1 of 2)"] * 2]
    table.write(tmp_path)
    steady, lucky = csv.DictReader((tmp_path / "table.csv").read_text().splitlines())
    assert (float(steady["target_wall_s"]), float(steady["target_bytes"])) == (5, 5e6)
    assert (lucky["target_runs"], lucky["target_bytes"]) == ("1", "")


def test_a_target_of_the_loss_is_reached_from_above(tmp_path: Path) -> None:
    table = build_sweep_table(write_trials(tmp_path, "evaluate.metric=loss"), 0.25)
    assert table.header[-2:] == ["MB", "MB to 0.25"]
    assert [row[-1] for row in table.rows] == ["5", "4.5"]  # (1 x 1 + 4 x 2) / 2


@pytest.mark.parametrize("build_table", [build_sweep_table, build_comparison_table])
def test_a_table_leads_with_the_main_metric_of_its_runs(build_table, tmp_path: Path) -> None:
    trials = write_trials(tmp_path)
    for file in tmp_path.glob("*/*.json*"):
        file.write_text(file.read_text().replace('"accuracy"', '"r2"'))
    assert {run.main_metric for run in load_run_results([trials[0].folder])} == {"r2"}
    table = build_table(trials, 0.8)
    column = table.header.index("r2" if build_table is build_sweep_table else "iid")
    assert [row[column][:3] for row in table.rows] == ["0.9", "0.8"]
    assert [row[-1] for row in table.rows] == ["5", "- (1 of 2)"]
    assert table.records[0]["loss"] == pytest.approx(0.1)


def test_impossible_targets_are_refused(tmp_path: Path) -> None:
    for text in ("high", "nan", "%", ""):
        with pytest.raises(ConfigError, match="should be a number"):
            parse_target(text)
    with pytest.raises(ConfigError, match="an accuracy is at most 1"):
        build_sweep_table(write_trials(tmp_path), 80)


@pytest.mark.slow
def test_a_sweep_is_drawn_without_its_failed_runs(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    trials = write_trials(tmp_path, *SIMULATED)
    (trials[0].folder / "summary.json").unlink()
    write_sweep_plot(trials, tmp_path / "sweep.svg")
    drawing = (tmp_path / "sweep.svg").read_text()
    for text in ("algorithm=steady", "simulated time (s)", "simulated energy (J)"):
        assert f"<!-- {text} -->" in drawing
    assert (tmp_path / "sweep.pdf").exists()
