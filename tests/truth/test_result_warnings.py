"""A warning about a result reaches the terminal, the summary, the report and Python."""

from __future__ import annotations

import json
import os
import warnings
from html import escape
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import hierfl
from hierfl.report.page import render_report
from tests.support.apps.regression_app import write_regression_app
from tests.support.nodes import harness
from tests.support.suite.expected_warnings import CONSTANT_COLUMN, UNCOVERED_CLASS, allow_warnings
from tests.truth import advised_code as own

pytestmark = pytest.mark.timeout(400)

EDGES = [{"name": "east", "devices": ["a", "b"]}, {"name": "west", "devices": ["c", "d"]}]
RUNTIMES = [
    pytest.param("memory", marks=pytest.mark.medium),
    pytest.param("process", marks=pytest.mark.slow),
]


@pytest.fixture(autouse=True)
def _enter_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_topology(**keys):
    defaults = {
        "runtime": "memory",
        "model": own.CentredModel,
        "data": {"dataset": "digits", "validation": 0.2},
        "evaluate": {"at": "devices"},
        "algorithm": {"edge_steps": 10, "rounds": 2},
        "edges": EDGES[:1],
    }
    return hierfl.Topology(**defaults | keys)


def check_stored(folder, text):
    """Return the run's one warning with a text, which must stand above the report's charts."""
    listed = json.loads(Path(folder, "summary.json").read_text())["warnings"]
    (line,) = [line for line in listed if text in line]
    for report in Path(folder, "report.html").read_text(), render_report([hierfl.load_run(folder)]):
        assert report.partition("<figure")[0].count(escape(line)) == 1
    return line


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_a_devices_warning_reaches_every_reader(runtime, capsys):
    with pytest.warns(hierfl.ResultWarning) as caught:
        run = hierfl.run(make_topology(), runtime=runtime, out="run")
    line = check_stored("run", "your code changes centre")
    assert f"warning: {line}" in capsys.readouterr().out.partition("How good")[2]
    issued = [warning for warning in caught if warning.category is hierfl.ResultWarning]
    assert [str(warning.message) for warning in issued] == [f"run: {line}" for line in run.warnings]
    assert {warning.filename for warning in issued} == {__file__}


@pytest.mark.medium
def test_an_ordinary_run_has_no_warning_and_a_report_escapes_one():
    with warnings.catch_warnings(action="error", category=hierfl.ResultWarning):
        run = hierfl.run(make_topology(model="linear"), out="run")
    assert run.warnings == [] and "warnings" not in run.summary
    Path("run/summary.json").write_text(json.dumps({**run.summary, "warnings": ["<script>"]}))
    report = render_report([hierfl.load_run("run")])
    assert "&lt;script&gt;" in report and "<script>" not in report


def load_loaders(name):
    """Return DataLoaders of samples that are the same at a and b, and far larger at d."""
    generator = torch.Generator().manual_seed(max(ord(name), ord("b")))
    inputs = (5 + torch.randn(100, 2, generator=generator)) * (1000 if name == "d" else 1)
    samples = TensorDataset(inputs, torch.arange(100) % 2)
    train = DataLoader(samples, 64, num_workers=1, drop_last=name != "a")
    return hierfl.Data(train, DataLoader(samples, 8, shuffle=True), raw=True)


@pytest.mark.medium
@pytest.mark.parametrize("privacy", [None, {"kind": "secure-sum"}])
def test_harmless_settings_and_private_comparisons_are_only_logged(privacy, caplog):
    data = {"dataset": load_loaders, "partition": {"kind": "own"}}
    edges = [{"name": "east", "devices": [*"abcd"]}]
    topology = make_topology(model="linear", data=data, edges=edges, privacy=privacy)
    with pytest.warns(hierfl.ResultWarning):
        listed = "".join(hierfl.run(topology, out="run").warnings)
    for text in ("num_workers", "shuffle"):
        assert text in caplog.text and text not in listed
    for text in ("have the same data", "If the units differ", "drop_last"):
        assert text in caplog.text and listed.count(text) == (privacy is None)
    assert listed.startswith("b, c, d: ")  # a has only harmless settings


@pytest.mark.slow
def test_a_comparison_issues_a_warning_of_its_runs_once():
    with pytest.warns(hierfl.ResultWarning) as caught:
        hierfl.compare(
            make_topology(), algorithms=["hier-signsgd"], seeds=[1, 2], out="runs", jobs=1
        )
    (issued,) = [warning for warning in caught if "centre" in str(warning.message)]
    assert issued.filename == __file__ and str(issued.message).count("runs/") == 2


@pytest.mark.slow
@allow_warnings(CONSTANT_COLUMN, UNCOVERED_CLASS)
def test_a_resumed_run_keeps_what_its_enrolment_has_found(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)
    data = {"dataset": own.load_same_digits, "partition": {"kind": "own"}, "validation": 0.2}
    topology = make_topology(runtime="process", model="linear", data=data, edges=EDGES)
    topology = topology.replace("algorithm.name=hier-signsgd")  # a majority vote gets advice
    with pytest.warns(hierfl.ResultWarning, match="have the same data"):
        first = hierfl.run(topology, out="run")
    done = harness.hierfl(
        "run", "--resume", "--out=run", "--set=algorithm.rounds=3", cwd=Path.cwd(), timeout=300
    )
    assert done.returncode == 0, done.stderr
    assert check_stored("run", "a, b have the same data") in done.stdout
    assert first.summary["algorithm_advice"] in done.stdout


@pytest.mark.slow
@pytest.mark.system
def test_the_warnings_of_an_app_and_of_its_edges_votes_stay(tmp_path):
    write_regression_app(tmp_path, rounds=2, strategy="FedMedian", is_older=True)
    app = {"path": "app", "vote": True, "compress": True, "exact_arrays": ["absent"]}
    Path("tree.yaml").write_text(json.dumps({"app": app, "edges": EDGES}))
    done = harness.hierfl("run", "tree.yaml", "--out=run", cwd=tmp_path, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    for text in ("FedMedian judges each node", "no message has had an array absent"):
        assert (done.stdout + done.stderr).count(check_stored("run", text)) == 1
