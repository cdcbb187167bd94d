"""Halving a grid: who runs how long, who is left, and by what they are judged."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from hierfl.config import make_config
from hierfl.experiments.search import _compute_rank_key, compute_rounds_per_stage
from hierfl.experiments.settings import expand_grid
from hierfl.experiments.trials import ExperimentTrial, load_trial_config
from hierfl.records.summary import Summary
from tests.unit.conftest import Run


@given(st.integers(1, 200), st.integers(1, 500))
def test_halving_ends_with_one_setting_after_all_rounds(settings: int, rounds: int) -> None:
    steps = compute_rounds_per_stage(settings, rounds)
    left = settings
    for _ in steps:
        left = -(-left // 2)
    assert left == 1
    assert steps[-1] == rounds
    assert all(short <= long <= 2 * short for short, long in pairwise(steps))


SPOILT = """
from tests.support.samples import tiny

def load():
    train, (inputs, labels) = tiny.load()
    return train, (inputs, 1 - labels)
"""
"""A data set whose test set says the opposite."""


FAR = """
from tests.support.samples import tiny

def load():
    return tuple((inputs, labels[:, None].float()) for inputs, labels in tiny.load())
"""
"""A regression."""


@pytest.mark.slow
def test_the_best_of_a_grid_is_found_without_the_test_set(hierfl: Run, tree: Path) -> None:
    Path("spoilt.py").write_text(SPOILT)
    command = (
        "tune",
        tree,
        "--algorithm",
        "hier-sgd",
        "--out",
        "out",
        "--set",
        "data.dataset=spoilt:load",
        "--grid",
        "algorithm.lr=1e-7,0.05,1e-6",
        "--grid",
        "algorithm.momentum=0.5,0.6",
    )
    code, out, err = hierfl(*command)
    assert (code, err) == (0, "")
    assert "compared on 10% of the training set" in out
    result = json.loads(Path("out/tune.json").read_text())
    assert [(rung["rounds"], len(rung["ranking"])) for rung in result["rungs"]] == [
        (1, 6),
        (1, 3),
        (2, 2),
    ]
    for rung in result["rungs"]:
        scores = [(-line["accuracy"], line["loss"]) for line in rung["ranking"]]
        assert scores == sorted(scores)
    best = result["best"]
    assert best == result["rungs"][-1]["ranking"][0]["setting"]
    assert best[0] == "algorithm.lr=0.05"
    assert result["rungs"][-1]["ranking"][0]["accuracy"] > 0.9
    assert f"best: --set algorithm.lr=0.05 --set {best[1]}" in out
    run = Path("out/rounds-2") / "-".join(best)
    assert json.loads((run / "summary.json").read_text())["rounds"] == 2
    data = yaml.safe_load((run / "config.yaml").read_text())["data"]
    assert data["validation"] == 0.1

    written = [run.stat().st_mtime_ns for run in Path("out").glob("*/*/summary.json")]
    ranked = [line for line in out.splitlines() if not re.match(r"  \d+/\d+  ", line)]
    again = hierfl(*command).out.splitlines()
    assert [line for line in again if not re.match(r"  \d+/\d+  ", line)] == ranked
    assert written == [run.stat().st_mtime_ns for run in Path("out").glob("*/*/summary.json")]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("algorithm.rounds=2,4", "algorithm.rounds: all settings are compared with the same"),
        ("seed=1,2", "seed: all settings are compared with the same"),
        ("algorithm.lr", "expected key=value"),
        ("algorithm.lr=1,,2", "expected key=value"),
        ("algorithm.momentum=0.5", "algorithm.momentum occurs twice"),
        ("algorithm.rate=1", "algorithm.rate: there is no such key"),
        ("algorithm.lr=0.1,-1", "algorithm.lr: "),
    ],
)
def test_a_wrong_grid_is_refused(hierfl: Run, tree: Path, text: str, says: str) -> None:
    command = ("tune", tree, "--algorithm", "hier-sgd", "--grid", "algorithm.momentum=0.1,0.2")
    result = hierfl(*command, "--grid", text)
    assert result.code == 2
    assert says in result.err
    assert not Path("runs").exists()


def test_there_must_be_something_to_choose_by(hierfl: Run, tree: Path) -> None:
    command = ("tune", tree, "--algorithm", "hier-sgd", "--grid", "algorithm.lr=1,2")
    result = hierfl(*command, "--set", "data.validation=0")
    assert result.code == 2
    assert "data.validation: is 0" in result.err


@pytest.mark.slow
def test_a_task_without_accuracy_is_tuned_by_its_r2_and_infinity_is_the_worst(
    hierfl: Run, tree: Path
) -> None:
    Path("far.py").write_text(FAR)
    code, out, err = hierfl(
        "tune",
        tree,
        "--algorithm",
        "hier-sgd",
        "--out",
        "out",
        "--set",
        "task=regression",
        "--set",
        "data.dataset=far:load",
        "--set",
        "algorithm.rounds=1",
        "--set",
        "algorithm.edge_steps=1",
        "--grid",
        "algorithm.lr=1e20,1e-3,1e-9",
    )
    assert (code, err) == (0, "")
    ranking = json.loads(Path("out/tune.json").read_text())["rungs"][0]["ranking"]
    first, second, last = (line["loss"] for line in ranking)
    assert first <= second and last is None
    assert ranking[0]["r2"] >= ranking[1]["r2"]
    assert f"r2 {ranking[0]['r2']:.4g}  algorithm.lr=" in out
    assert f"r2 {ranking[2]['r2']:.4g}  algorithm.lr=1e20" in out


@dataclass(frozen=True)
class Ended(ExperimentTrial):
    figures: Mapping[str, float] = field(default_factory=dict)

    def read_summary(self) -> Summary:
        metrics = {name: value for name, value in self.figures.items() if name != "evaluated_on"}
        return Summary.from_json({**self.figures, "metrics": metrics})


def test_the_metric_of_the_topology_is_what_counts() -> None:
    def score(metric: str, **figures: object) -> tuple[bool, float, float]:
        edges = [{"name": "e", "devices": 1}]
        config = make_config({"edges": edges, "evaluate": {"metric": metric, "mode": "max"}})
        return _compute_rank_key(Ended(config, Path(), {}, figures))

    good, bad = {"recall": 0.9, "accuracy": 0.5, "loss": 2.0}, {"recall": 0.1, "accuracy": 0.6}
    assert score("recall", **good) < score("recall", **bad) < score("recall", loss=1.0)
    assert score("accuracy", **good) > score("accuracy", **bad)
    partial = score("recall", **good, evaluated_on={"devices": 2, "samples": 20, "missing": 1})
    assert score("recall", **bad) < partial < score("recall", loss=1.0)


@pytest.mark.medium
def test_the_loss_counts_if_it_is_asked_for(tree: Path, tmp_path: Path) -> None:
    """A stored configuration has every key, also those that nobody has chosen."""
    stored = tmp_path / "stored.yaml"
    stored.write_text(load_trial_config(tree, [], tmp_path).to_yaml())
    for file in (tree, stored):
        for sets, first in (([], -0.5), (["evaluate.metric=loss"], 2.0)):
            trial = Ended(
                load_trial_config(file, sets, tmp_path), Path(), {}, {"accuracy": 0.5, "loss": 2}
            )
            assert _compute_rank_key(trial)[1] == first


@pytest.mark.slow
def test_the_topology_can_set_the_share_for_validation(hierfl: Run, tree: Path) -> None:
    tree.write_text(tree.read_text().replace("data: {", "data: {validation: 0.25, "))
    command = ("tune", tree, "--algorithm", "hier-sgd", "--grid", "algorithm.lr=0.05")
    result = hierfl(*command, "--set", "algorithm.rounds=1", "--out", "out")
    assert "compared on 25% of the training set" in result.out


@pytest.mark.slow
def test_runs_with_limited_weights_are_named(hierfl: Run, tree: Path) -> None:
    command = ("tune", tree, "--algorithm", "hier-sgd", "--grid", "data.max_examples=2,1000000")
    result = hierfl(*command, "--set", "algorithm.rounds=1", "--out", "out")
    (note,) = json.loads(Path("out/tune.json").read_text())["rungs"][0]["notes"]
    assert "were limited in data.max_examples=2. " in note
    assert note in result.out


@pytest.mark.slow
def test_a_run_that_diverges_does_not_end_the_search(hierfl: Run, tree: Path) -> None:
    """No device can vote any more; only if this is so at every point, it is an error."""
    command = (
        "tune",
        tree,
        "--algorithm",
        "hier-sgd",
        "--out",
        "out",
        "--set",
        "algorithm.rounds=2",
        "--set",
        "algorithm.edge_steps=3",
        "--grid",
    )
    code, out, err = hierfl(*command, "algorithm.lr=1e30,0.01")
    assert (code, err) == (0, "") and "failed  algorithm.lr=1e30" in out
    assert json.loads(Path("out/tune.json").read_text())["best"] == ["algorithm.lr=0.01"]
    alone = hierfl(*command, "algorithm.lr=1e30")
    assert alone.code == 1 and "could vote" in alone.err


@pytest.mark.slow
def test_the_cloud_s_data_are_a_test_set_too(hierfl: Run, tree: Path) -> None:
    Path("spoilt.py").write_text(
        "from tests.support.samples import tiny\n\n"
        "def load(role):\n"
        "    inputs, labels = tiny.load()[0]\n"
        "    return (inputs, 1 - labels if role == 'cloud' else labels), None\n"
    )
    result = hierfl(
        "tune",
        tree,
        "--algorithm",
        "hier-sgd",
        "--grid",
        "algorithm.lr=0.05",
        "--out",
        "out",
        "--set",
        "data={dataset: 'spoilt:load', root: ., partition: {kind: own}}",
    )
    assert (result.code, result.err) == (0, "")
    (line,) = json.loads(Path("out/tune.json").read_text())["rungs"][-1]["ranking"]
    assert line["accuracy"] > 0.8


def test_a_grid_is_the_product_of_its_lines() -> None:
    texts = ["algorithm.lr=0.1, 0.2,0.1", "algorithm.tie=zero,keep"]
    assert expand_grid(texts, "--grid") == [
        {"algorithm.lr": "0.1", "algorithm.tie": "zero"},
        {"algorithm.lr": "0.1", "algorithm.tie": "keep"},
        {"algorithm.lr": "0.2", "algorithm.tie": "zero"},
        {"algorithm.lr": "0.2", "algorithm.tie": "keep"},
    ]
