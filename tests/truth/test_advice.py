"""What a run advises works when it is followed, and what it ignores is said."""

from __future__ import annotations

import io
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from torch import nn

import hierfl
from hierfl.learning.inference.predict_files import score_paths
from hierfl.learning.inference.usage import choose_python_usage
from hierfl.planning.plan import resolve_config
from hierfl.preflight.describe import print_config_summary
from hierfl.preflight.run_config import describe_unused_run_config
from tests.support.suite.expected_warnings import (
    CONSTANT_COLUMN,
    LACKING_CLASSES,
    NO_BETTER_THAN_BASELINE,
    NOTHING_HELD_OUT,
    SAME_DATA,
    UNCOVERED_CLASS,
    UNUSUAL_PRIVATE_DATA,
    allow_warnings,
)
from tests.truth import advised_code as own

FOLDER = {"dataset": own.load_folder, "root": "."}

# The section `data`, the task, and the file for `hierfl predict` or else the advised method.
ADVICE = {
    "app": ({"dataset": own.load_partition, "partition": {"kind": "own"}}, None, "predict"),
    "fixed": ({"dataset": own.load_fixed}, None, "predict"),
    "node": ({"dataset": own.load_by_name}, None, "predict"),
    "root": (FOLDER, None, Path("new/inputs.npy")),
    "node.root": ({"dataset": own.load_node_folder, "root": "."}, None, Path("new/inputs.npy")),
    "columns": ({"dataset": own.load_columns}, None, Path("new/rows.csv")),
    "own loss": (FOLDER, own.SmoothedTask, Path("new/inputs.npy")),
    "no scores": (FOLDER, own.BareTask, "model"),
    "unfit scores": (FOLDER, own.TwoInputTask, "model"),
}


@pytest.fixture(autouse=True)
def _enter_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("new").mkdir()
    np.save("inputs.npy", own.INPUTS)
    np.save("new/inputs.npy", own.INPUTS[:2])
    Path("new/rows.csv").write_text("x,y,z\n0,1,0\n1,0,1\n")


def make_topology(data, task=None):
    return hierfl.Topology(
        runtime="memory",
        task=task or "classification",
        model="linear",
        data=data,
        algorithm={"rounds": 1, "edge_steps": 1, "batch_size": 4},
        evaluate={"keep_best": task is None},
        edges=[{"name": "east", "devices": 1}],
    )


@pytest.mark.medium
@pytest.mark.parametrize("name", ADVICE)
@allow_warnings(NO_BETTER_THAN_BASELINE, SAME_DATA, NOTHING_HELD_OUT)
def test_the_advice_works(name, capsys):
    data, task, way = ADVICE[name]
    hierfl.run(make_topology(data, task), out="run")
    printed = capsys.readouterr().out
    assert ("hierfl predict run FILE" in printed) == isinstance(way, Path)
    if isinstance(way, Path):
        scored = score_paths(hierfl.load_model("run"), [way])
        assert sum(len(scores["class"]) for _, scores in scored) == 2
    else:
        code = re.search("Use it in Python: (.*)", printed)[1]
        result = eval(code, {"hierfl": hierfl, "inputs": own.INPUTS[:2]})
        assert isinstance(result, nn.Module) if way == "model" else result.shape == (2,)


def test_the_cloud_does_not_import_a_loader_for_its_advice():
    task = hierfl.Classification()
    task.config = make_topology({"dataset": "only_on_devices:load"}).config
    task.facts = SimpleNamespace(columns=(), input_kind="readings", encoding=None)
    assert choose_python_usage(task) == "predict"


RUN_CONFIG = "[tool.flwr.app.config]\nsplit.alpha = 0.5\n"


@pytest.mark.medium
@allow_warnings(NO_BETTER_THAN_BASELINE, SAME_DATA)
def test_a_run_and_validate_name_the_unused_run_config(capsys):
    Path("pyproject.toml").write_text(RUN_CONFIG)
    topology = make_topology(FOLDER)
    hierfl.run(topology, out="run")
    validated = io.StringIO()
    print_config_summary(resolve_config(topology.config), validated)
    for printed in (capsys.readouterr().out, validated.getvalue()):
        text = " ".join(printed.split())
        assert text.count("(split.alpha) is not used") == 1
        assert "hierfl flower run --vote" in text


@pytest.mark.parametrize(
    ("project", "warnings"),
    [
        (RUN_CONFIG, 1),
        ("[tool.flwr.app.config]", 0),
        ("[project]", 0),
        ("[broken", 0),
        ((Path(__file__).parents[2] / "pyproject.toml").read_text(), 0),
    ],
    ids=["app", "empty", "no app", "broken", "hierfl"],
)
def test_only_a_users_run_config_is_named_also_from_a_subfolder(project, warnings, monkeypatch):
    Path("pyproject.toml").write_text(project)
    monkeypatch.chdir("new")
    assert len(describe_unused_run_config(make_topology(FOLDER).config)) == warnings


CLUSTERS = [{"name": "east", "devices": ["a", "b"]}, {"name": "west", "devices": ["c", "d"]}]
DIRICHLET = {"dataset": "digits", "partition": {"kind": "dirichlet", "alpha": 0.3}}
OWN = {"partition": {"kind": "own"}, "validation": 0.2}


def make_classifier(data, **keys):
    algorithm = {"name": "hier-signsgd", "rounds": 1, "edge_steps": 1} | keys.pop("algorithm", {})
    keys = {"runtime": "memory", "model": "linear", "edges": CLUSTERS} | keys
    return hierfl.Topology(data=data, algorithm=algorithm, **keys)


def read_advised_options(printed):
    """Return the `--set` options with which "What next?" advises the default."""
    return re.findall(r"--set (algorithm\S+)", printed.partition("What next?")[2])


@pytest.mark.medium
@allow_warnings(LACKING_CLASSES)
def test_the_default_is_advised_under_dirichlet_and_gains_accuracy(capsys):
    edges = [{"name": "east", "devices": 8}]
    topology = make_classifier(DIRICHLET, edges=edges, algorithm={"rounds": 20, "edge_steps": 15})
    voted = hierfl.run(topology, out="voted")
    options = read_advised_options(capsys.readouterr().out)
    assert options == ["algorithm.name=ef-muon"]
    advised = hierfl.run(topology.replace(*options), out="advised")
    assert not read_advised_options(capsys.readouterr().out)
    assert advised.summary["accuracy"] > voted.summary["accuracy"] + 0.02


@pytest.mark.medium
@pytest.mark.parametrize(
    "keys",
    [
        {"algorithm": {"name": "dc-hier-signsgd"}},
        {"algorithm": {"name": "z-signfedavg", "lr": 0.1}},
        {"algorithm": {"name": "distributed-lion-mean"}},
        {"algorithm": {"name": "ef-signsgd", "options": {"aggregation": "median"}}},
        {"privacy": {"kind": "secure-sum"}, "edges": [{"name": "east", "devices": 4}]},
    ],
    ids=str,
)
@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE)
def test_the_advised_options_run(keys, capsys):
    topology = make_classifier(DIRICHLET, **keys)
    hierfl.run(topology, out="voted")
    options = read_advised_options(capsys.readouterr().out)
    advised = hierfl.run(topology.replace(*options), out="advised")
    assert (advised.config.algorithm.name, advised.config.algorithm.lr) == ("ef-muon", 0.004)
    assert "algorithm_advice" not in advised.summary


@pytest.mark.medium
@pytest.mark.parametrize(
    ("data", "keys"),
    [
        ({"dataset": "digits"}, {"edges": [{"name": "east", "devices": 100}]}),
        (DIRICHLET, {"algorithm": {"name": "hier-sgd"}}),
        (DIRICHLET, {"algorithm": {"tie": "zero"}, "privacy": {"epsilon": 8}}),
        (OWN | {"dataset": own.load_iid_digits}, {}),
        (
            OWN | {"dataset": own.load_skewed_digits},
            {"privacy": {"kind": "secure-sum"}, "edges": [{"name": "east", "devices": [*"abcd"]}]},
        ),
    ],
    ids=["small IID", "no majority", "noise", "own IID", "own and masked"],
)
@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE, UNCOVERED_CLASS, UNUSUAL_PRIVATE_DATA)
def test_the_default_is_not_advised(data, keys, capsys):
    hierfl.run(make_classifier(data, **keys), out="run")
    assert "ef-muon" not in capsys.readouterr().out.partition("What next?")[2]


@pytest.mark.parametrize(
    "runtime",
    [
        pytest.param("memory", marks=pytest.mark.medium),
        pytest.param("process", marks=pytest.mark.slow),
    ],
)
@allow_warnings(CONSTANT_COLUMN, LACKING_CLASSES, NO_BETTER_THAN_BASELINE, UNCOVERED_CLASS)
def test_the_default_is_advised_for_devices_own_data(runtime, capsys):
    edges = [{"name": "north", "edges": CLUSTERS}]
    topology = make_classifier(OWN | {"dataset": own.load_skewed_digits}, edges=edges)
    hierfl.run(topology, runtime=runtime, out="run")
    assert read_advised_options(capsys.readouterr().out) == ["algorithm.name=ef-muon"]
