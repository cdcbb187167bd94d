"""In one process, the user's code sees what it sees with a process for each node."""

from __future__ import annotations

import sys

import pytest

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import count_worker_cores, run_in_memory
from hierfl.errors import DataError
from hierfl.planning.plan import resolve_config
from hierfl.runs.results import load_run_result

CODE = """
import numpy as np

import hierfl
from hierfl.algorithms.hier_signsgd import HierSignSGD

X = np.random.default_rng(0).normal(size=(60, 3)).astype("float32")
Y = (X[:, 0] > 0).astype("int64")
seen = []


def common():
    seen.append("loaded")
    return (X[:40], Y[:40]), (X[40:], Y[40:])


def flipped(name):
    return (X[:40], 1 - Y[:40] if name == "a-1" else Y[:40]), (X[40:], Y[40:])


def by_role(name, role):
    if role == "cloud":
        return hierfl.Data(None, (X[40:], Y[40:]))
    own = slice(int(name[-1]), 40, 2)
    return hierfl.Data((X[own], Y[own]))


def for_devices(node):
    own = slice(int(node.name[-1]), 40, 2)
    return hierfl.Data((X[own], Y[own]), (X[50:], Y[50:]))


class Named(hierfl.Classification):
    def load(self, node):
        self.name = node.name
        return super().load(node)

    def loss(self, model, batch):
        seen.append(self.name)
        return super().loss(model, batch)


named = Named()


class Counting(hierfl.Classification):
    def __init__(self):
        self.calls = []

    def loss(self, model, batch):
        self.calls.append(1)
        seen.append(len(self.calls))
        return super().loss(model, batch) * len(self.calls)


class Remembering(HierSignSGD):
    def ballot(self, state, gradient, at):
        seen.append((vars(self).setdefault("first", at.node), at.node))
        return super().ballot(state, gradient, at)
"""
OWN = "data.partition={kind: own}"


@pytest.fixture
def run(tmp_path, monkeypatch):
    (tmp_path / "study_code.py").write_text(CODE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))

    def run_study(*sets):
        (tmp_path / "run").mkdir()
        run_in_memory(make_config(*sets), tmp_path / "run", View())
        return load_run_result(tmp_path / "run").summary, sys.modules["study_code"].seen

    yield run_study
    sys.modules.pop("study_code", None)


def make_config(*sets):
    tiny = ["runtime=memory", "model=linear", "data.dataset=study_code:common"]
    tree = ["algorithm={rounds: 1, edge_steps: 2}", "edges=[{name: a, devices: 2}]"]
    return resolve_config(load_config(None, [*tiny, *tree, *sets]))


@pytest.mark.medium
@pytest.mark.parametrize("task", ["Named", "named"])
@pytest.mark.parametrize("data", [[], [OWN, "data.dataset=study_code:by_role"]])
def test_each_device_keeps_what_its_load_has_noted(run, task, data):
    _, seen = run(f"task=study_code:{task}", "algorithm.adapt_lr=false", *data)
    assert seen.count("a-0") == seen.count("a-1") == 3  # a trial batch and two steps


def test_each_device_has_a_task_of_its_own_and_data_are_loaded_once(run):
    _, seen = run("task=study_code:Counting")
    assert seen.count("loaded") == 1
    assert max(count for count in seen if count != "loaded") == 2  # trials leave no trace


def test_each_device_has_an_algorithm_of_its_own_in_this_process(run):
    name = "algorithm.name=study_code:Remembering"
    _, seen = run(name)
    assert {*seen} == {"loaded", ("a-0", "a-0"), ("a-1", "a-1")}
    assert count_worker_cores(make_config(name), {}) == 1


def test_other_samples_of_a_common_data_set_are_refused(run):
    with pytest.raises(DataError, match="a-1 has loaded other samples than cloud"):
        run("data.dataset=study_code:flipped")


def test_other_samples_can_be_allowed(run, caplog):
    run("data.dataset=study_code:flipped", "allow_differences=true")
    assert "a-1 has loaded other samples" in caplog.text


@pytest.mark.parametrize(("loader", "devices"), [("by_role", 0), ("for_devices", 2)])
def test_the_cloud_evaluates_if_the_loader_has_test_data_for_it(run, loader, devices):
    summary, _ = run(OWN, f"data.dataset=study_code:{loader}")
    assert summary["evaluated_on"] == {"devices": devices, "samples": 20}
