"""With `repeat`, a model is replaced only by one that is shown to be as good on all it knows."""

from __future__ import annotations

import json
import shutil

import numpy as np
import pytest

from hierfl import load_model
from hierfl.cloud.replacement import _compute_mean_recall
from hierfl.cloud.views.state import RunState
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.planning.plan import resolve_config
from hierfl.runs.baseline_file import ClassCounts
from hierfl.runs.model_scope import ColumnSpread, ModelScope
from hierfl.runs.repeated import NextRun, find_last_model, format_run_history

LEVELS = {"normal": (50, 60), "leak": (44, 60), "blockage": (56, 60), "bearing": (50, 66)}
ALL = [*LEVELS] * 50
SECURE = ("privacy={kind: secure-sum}", "weights=equal", "edges=[{name: e, devices: [a, b, c, d]}]")
REGRESSION = ("task=regression", "data.dataset.csv={target: heat, features: [flow]}")


def write_log(folder, states, seed=0, device="a", header="flow,heat,state"):
    """Write a log; with the same seed, a longer one begins with the rows of a shorter one."""
    noise = np.random.default_rng([seed, ord(device)]).normal(size=(len(states), 2))
    values = np.array([LEVELS[state] for state in states]) + noise
    rows = [f"{a:.3f},{b:.3f},{state}\n" for (a, b), state in zip(values, states, strict=True)]
    (folder / device).mkdir(exist_ok=True)
    (folder / device / "log.csv").write_text(f"{header}\n{''.join(rows)}")


def run_night(folder, *sets):
    """Make the next run; return why its model is not used, or "" if it is."""
    base = [
        "runtime=memory",
        "model=linear",
        "edges=[{name: e, devices: [a]}]",
        "algorithm={rounds: 1, edge_steps: 10, lr: 0.05, schedule: constant}",
        "data={dataset: {csv: {target: state}}, partition: {kind: own}, validation: 0.2}",
        f"data.root='{folder}/{{name}}'",
        "repeat={every: 1s}",
    ]
    next_run = NextRun.from_config(resolve_config(load_config(None, [*base, *sets])), folder / "r")
    next_run.folder.mkdir(parents=True)
    run_in_memory(next_run.config, next_run.folder, RunState(next_run.config))
    summary = json.loads((next_run.folder / "summary.json").read_text())
    verdict = summary.get("worse_than_former", {})
    assert (find_last_model(folder / "r").parent != next_run.folder) == bool(verdict)
    assert ("loss" in summary) != ("reason" in verdict)
    return verdict.get("reason", verdict.get("metric", ""))


def test_classes_that_have_left_the_log_keep_the_model_until_the_owner_gives_it_up(tmp_path):
    write_log(tmp_path, ALL)
    run_night(tmp_path)
    write_log(tmp_path, ALL * 2)
    assert not run_night(tmp_path)
    write_log(tmp_path, ["normal", "leak"] * 100, seed=1)
    assert "the data lack its classes bearing" in run_night(tmp_path)
    rows = [{"flow": flow, "heat": heat} for flow, heat in [*LEVELS.values()][1:]]
    assert [*load_model(tmp_path / "r").predict(rows)] == [*LEVELS][1:]
    assert "repeat.accept_worse" in format_run_history(tmp_path / "r")[-1]
    assert not run_night(tmp_path, "repeat.accept_worse=true")
    assert not run_night(tmp_path)


def test_a_class_that_has_left_the_held_out_samples_keeps_the_model(tmp_path):
    write_log(tmp_path, ALL)
    run_night(tmp_path, "data.split=stable")
    write_log(tmp_path, ["normal", "leak"] * 100 + ["bearing", "blockage"], seed=1)
    assert "the held-out samples lack its classes" in run_night(tmp_path, "data.split=stable")


def test_a_renamed_column_keeps_the_model(tmp_path):
    write_log(tmp_path, ALL)
    run_night(tmp_path)
    write_log(tmp_path, ALL, header="flow,temperature,state")
    assert "the data lack its columns heat" in run_night(tmp_path)


@pytest.mark.medium
def test_with_secure_sums_the_model_stays_while_a_device_or_a_class_is_away(tmp_path):
    for device in "abcd":
        write_log(tmp_path, ALL, device=device)
    run_night(tmp_path, *SECURE)
    shutil.rmtree(tmp_path / "d")
    assert "the run lacks its devices d" in run_night(tmp_path, *SECURE)
    write_log(tmp_path, ALL * 2, device="d")
    assert not run_night(tmp_path, *SECURE)
    for device in "abcd":
        write_log(tmp_path, ["normal", "leak"] * 100, seed=1, device=device)
    assert "the data lack its classes" in run_night(tmp_path, *SECURE)


def test_a_range_that_has_left_the_log_keeps_a_regression(tmp_path):
    write_log(tmp_path, ALL)
    run_night(tmp_path, *REGRESSION)
    write_log(tmp_path, ["leak"] * 200, seed=1)
    assert "the data lack values of flow" in run_night(tmp_path, *REGRESSION)


def describe_values(values):
    spread = ColumnSpread(count=len(values), mean=values.mean(), deviation=values.std())
    return ModelScope(columns={"x": spread})


def test_a_growing_log_loses_no_range_but_a_sliding_one_does_in_the_end():
    grown = np.concatenate([np.arange(100.0), np.full(5000, 99.0)])
    assert not describe_values(grown).list_lost_columns(describe_values(grown[:100]))
    known = describe_values(np.arange(100.0))
    lost = []
    for start in range(0, 60, 5):
        scope = describe_values(np.arange(100.0) + start)
        lost.append(bool(scope.list_lost_columns(known)))
        scope.inherit_columns(known)
        known = scope
    assert not lost[1] and lost[-1]


def test_a_rare_class_counts_as_much_as_a_frequent_one():
    counts = ClassCounts(
        names=["a", "b", "new"], unit="sample", targets=[90, 2, 8], hits=[90, 0, 8]
    )
    assert _compute_mean_recall(counts, ModelScope(classes=["a", "b"])) == 0.5
