"""A run of 0.12.0 whose topology names no algorithm keeps `hier-signsgd` through the upgrade."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from hierfl.config import load_config
from hierfl.file_names import RunFiles
from tests.released.history import unpack_release
from tests.support.machines.ports import reserve_ports
from tests.support.nodes.harness import hierfl, metrics, started, summary
from tests.support.waiting.events import LIMIT_S, line_with, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(20 * LIMIT_S)]

NETWORK = """
import itertools, threading
import hierfl
from torch import nn

calls = itertools.count()

class Net(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, inputs):
        if self.training and hierfl.__version__ == "0.12.0" and next(calls) > 14:
            threading.Event().wait()
        return super().forward(inputs.flatten(1))
"""
"""Holds up the run of 0.12.0 after two or three rounds."""

NODES = (["edge", "tree.yaml", "--name", "hall"], ["device", "tree.yaml", "--name", "a"])
CLOUD = ["cloud", "tree.yaml", "--out", "run"]


@pytest.fixture
def tree(tmp_path, monkeypatch) -> dict:
    monkeypatch.chdir(tmp_path)
    Path("nets.py").write_text(NETWORK)
    cloud, edge = (f"127.0.0.1:{port}" for port in reserve_ports(2))
    return {
        "model": "nets:Net",
        "data": {"dataset": "digits"},
        "algorithm": {"edge_steps": 4, "rounds": 6},
        "cloud": {"address": cloud},
        "edges": [{"name": "hall", "address": edge, "devices": ["a"]}],
    }


def interrupt_run_of_release(tree: dict, folders: pytest.TempPathFactory) -> None:
    Path("tree.yaml").write_text(yaml.safe_dump(tree))
    earlier = {"PYTHONPATH": str(unpack_release("ddcee3c6", folders).source)}
    with ExitStack() as stack:
        for node in NODES:
            stack.enter_context(started(*node, **earlier))
        line_with(stack.enter_context(started(*CLOUD, **earlier)), "2/6", 4 * LIMIT_S)


def read_algorithm(run: Path) -> str:
    return load_config(run / RunFiles.CONFIG).algorithm.name


def test_nodes_that_are_started_by_hand_go_on_and_then_take_the_default(tree, tmp_path_factory):
    interrupt_run_of_release(tree, tmp_path_factory)
    first_round = metrics(Path("run"))[0]
    for out in ("run", "other"):  # the nodes have checkpoints of `hier-signsgd` both times
        with started(*NODES[0]), started(*NODES[1]), started(*CLOUD[:-1], out) as cloud:
            assert cloud.wait(4 * LIMIT_S) == 0
    assert metrics(Path("run"))[0] == first_round
    assert read_algorithm(Path("other")) == "ef-muon"

    named = ["--set=algorithm.name=hier-signsgd", "--set=runtime=memory"]
    hierfl("run", "tree.yaml", *named, "--out", "named").check_returncode()
    assert summary(Path("run"))["model_sha256"] == summary(Path("named"))["model_sha256"]


def test_the_next_repeated_run_goes_on_from_its_model_with_the_default(tree, tmp_path_factory):
    interrupt_run_of_release(tree | {"repeat": {"every": "24h"}}, tmp_path_factory)
    first, second = Path("run/1").resolve(), Path("run/2").resolve()
    first_round = metrics(first)[0]
    with started(*NODES[0]), started(*NODES[1]), started(*CLOUD):
        wait_until((first / RunFiles.SUMMARY).exists, 4 * LIMIT_S)
        Path("run", RunFiles.RUN_REQUEST).write_text(json.dumps({"after_run": 1}))
        wait_until((second / RunFiles.SUMMARY).exists, 4 * LIMIT_S)
    assert metrics(first)[0] == first_round
    assert [read_algorithm(first), read_algorithm(second)] == ["hier-signsgd", "ef-muon"]
    assert load_config(second / RunFiles.CONFIG).start_from.parent.resolve() == first
