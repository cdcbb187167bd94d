"""`compare --time`, the steps in a comparison's table, and the labels of its curves."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from hierfl.api.run import load_run
from hierfl.config import load_config
from hierfl.errors import ConfigError, RunFailed
from hierfl.experiments.comparison import Comparison, compare
from hierfl.experiments.equal_time import (
    describe_given_time,
    fit_rounds,
    parse_time,
    plan_timed_trials,
)
from hierfl.experiments.table import build_comparison_table
from hierfl.experiments.trials import ExperimentTrial
from tests.federation.memory_runs import run
from tests.unit.conftest import Run
from tests.unit.run_folders import write_run

ONE_RUN = ("--splits", "iid", "--seeds", "1", "--out", "out")
TWO_LENGTHS = "ef-lion{edge_steps=2,warmup=4},hier-sgd{edge_steps=10}"
SPEEDS = "speeds={'*': 2s, west-0: 10s}"


def run_trial(folder: Path, *sets: str, **setting: str) -> ExperimentTrial:
    result = run(folder, "algorithm.name=ef-lion", SPEEDS, *sets)
    setting = {"algorithm": "ef-lion", "split": "iid", "seed": "1", **setting}
    return ExperimentTrial(result.config, folder, setting)


def read_rows() -> list[dict[str, Any]]:
    return [*json.loads(Path("out/table.json").read_text())["algorithms"].values()]


def test_the_fitted_rounds_follow_from_the_slowest_device(tmp_path: Path) -> None:
    pilot = run_trial(tmp_path)  # a round has four steps of 10 s
    assert [fit_rounds(pilot, seconds) for seconds in (1, 80, 6000)] == [1, 2, 150]


def test_a_first_run_that_misses_the_time_corrects_the_rounds(tmp_path: Path) -> None:
    lengths = []

    def plan(folder: Path, changes: Any) -> list[ExperimentTrial]:
        return [
            ExperimentTrial(load_config(None, sets), folder / name, {"algorithm": name})
            for name, sets in changes.items()
        ]

    def run_with_heat(trials: Any) -> None:
        """A round takes 1 s, but 2 s in a run of over 20 rounds."""
        for trial in trials:
            lengths.append(rounds := trial.config.algorithm.rounds)
            write_run(trial.folder, [0.5] * rounds, f"seed={1 + (rounds > 20)}")

    for _ in range(2):
        (trial,) = plan_timed_trials(100, ["a"], tmp_path, plan, run_with_heat)
        assert trial.config.algorithm.rounds == 50 and not trial.is_done
    assert lengths == [3, 10, 100] and (tmp_path / "pilots-3/a/summary.json").exists()


def test_a_failed_pilot_is_named(tmp_path: Path) -> None:
    pilot = run_trial(tmp_path)
    (tmp_path / "summary.json").unlink()
    with pytest.raises(RunFailed, match="Correct the settings of ef-lion"):
        fit_rounds(pilot, 60)


def test_the_table_names_a_run_that_has_missed_its_time(tmp_path: Path) -> None:
    assert len(describe_given_time([run_trial(tmp_path / "near", time="125")])) == 1
    assert "far took 120" in describe_given_time([run_trial(tmp_path / "far", time="200")])[1]


@pytest.mark.parametrize(
    ("time", "sets"), [("60", []), ("0s", []), ("1min", ["algorithm.rounds=5"])]
)
def test_a_time_needs_a_unit_and_excludes_rounds(time: str, sets: list[str]) -> None:
    with pytest.raises(ConfigError, match="--time"):
        parse_time(time, sets)


def test_the_table_has_the_steps_that_fit_into_timed_rounds(tmp_path: Path) -> None:
    trial = run_trial(tmp_path, "algorithm.round_time=101s")
    # In a round, east takes 50 steps of 2 s, and west 10 steps of 10 s.
    assert build_comparison_table([trial]).rows[0][2] == "3 x 30"


def test_the_table_has_the_rounds_until_an_early_stop(tmp_path: Path) -> None:
    trial = run_trial(tmp_path, "evaluate.stop_at=100")
    assert build_comparison_table([trial]).rows[0][2] == "1 x 4"


@pytest.mark.slow
def test_each_algorithm_gets_the_same_simulated_time(hierfl: Run, tree: Path) -> None:
    command = ("compare", tree, "--algorithms", TWO_LENGTHS, "--set", "speeds={'*': 10s}")
    code, out, err = hierfl(*command, "--time", "800s", *ONE_RUN)
    assert code == 0, err
    assert "pilot of ef-lion{edge_steps=2,warmup=4}, 4 rounds" in out
    assert [(row["rounds"], row["round_steps"]) for row in read_rows()] == [(40, 2), (8, 10)]
    assert [row["wall_s"] for row in read_rows()] == pytest.approx([800, 800], rel=0.01)
    code, out, _ = hierfl(*command, "--time", "800s", *ONE_RUN)
    assert code == 0 and "pilot of" not in out
    code, _, err = hierfl(*command, "--time", "2000s", *ONE_RUN)
    assert code == 2 and "Give another folder" in err


@pytest.mark.slow
@pytest.mark.system
def test_without_speeds_the_time_is_measured_in_processes(tree: Path) -> None:
    result = compare(tree, algorithms="ef-lion", seeds=1, out="out", time="1s", progress=False)
    ((finished,),) = result.runs.values()
    assert finished.config.runtime == "process"
    assert read_rows()[0]["wall_s"] == finished.summary["wall_s"]
    assert "Seconds: the measured time" in Path("out/table.md").read_text()


def test_curves_get_the_users_labels(hierfl: Run, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    folders = []
    for name, seed in (("hier-sgd", 1), ("ef-lion", 1), ("hier-sgd", 2)):
        folders.append(tmp_path / f"{name}-{seed}")
        run(folders[-1], f"algorithm.name={name}", f"seed={seed}")
    command = ("plot", *folders, "-o", tmp_path / "figure.svg", "--label", "SGD")
    code, out, _ = hierfl(*command, "--label", "One bit")
    assert code == 0 and "SGD: hier-sgd\nOne bit: ef-lion-1\n" in out
    assert "One bit" in (tmp_path / "figure.svg").read_text()
    for wrong in ((), ("--label", "SGD"), ("--label", "")):
        code, _, err = hierfl(*command, *wrong)
        assert code == 2 and "2 curves: hier-sgd" in err
    figure = Comparison({path.name: [load_run(path)] for path in folders[:2]}).plot(
        labels=["A", "B"]
    )
    assert [text.get_text() for text in figure.axes[0].get_legend().get_texts()] == ["A", "B"]


def test_a_single_curve_gets_a_legend_only_with_a_label(hierfl: Run, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    folder = write_run(tmp_path / "a", [0.5, 0.6])
    assert hierfl("plot", folder, "-o", tmp_path / "figure.svg", "--label", "One bit")[0] == 0
    assert "One bit" in (tmp_path / "figure.svg").read_text()
    comparison = Comparison({"a": [load_run(folder)]})
    assert comparison.plot().axes[0].get_legend() is None
    assert comparison.plot(labels=["A"]).axes[0].get_legend().get_texts()[0].get_text() == "A"
