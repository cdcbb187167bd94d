"""`link = "flower"`: both tiers on Flower's messages alone, here between nodes in one process."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from flwr.supercore.run import RunStatus

from hierfl.deploy.flower.invitation import FlowerNode, JoinInvitation
from hierfl.deploy.flower.polling import grid, run, run_monitor
from hierfl.deploy.flower.settings import read_discovery_settings
from hierfl.errors import RunFailed
from tests.support.machines.otlp_collector import collector, points
from tests.support.nodes.harness import summary
from tests.support.samples.class_loaders import read_answers
from tests.unit.conftest import Run
from tests.unit.deploy.flower.local_superlink import LocalSuperLink, NodeConfig
from tests.unit.deploy.flower.run_config import RUN_CONFIG

TREE = {
    "cloud": ["east", "west"],
    "north": ["east", "west"],
    "east": ["east-0", "east-1"],
    "west": ["west-0"],
    "south": ["south-0"],
}
WITH_A_REGION = TREE | {"cloud": ["north", "south"]}
ROUNDS = 2
"""Of the region `north` per round of the cloud."""
KEYS = {
    "model": "mlp",
    "data.dataset": "tests.support.samples.tiny:load",
    "algorithm.edge_steps": 2,
    "algorithm.rounds": 2,
}
LIMIT_S = 60.0


class Edges:
    """The edges' own SuperLinks, and the runs there.

    Attributes:
        state: of the cloud's run, as its SuperLink has it.
    """

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, home: Path, tree: dict[str, list[str]] = TREE
    ) -> None:
        self._tree = tree
        self.state: RunStatus | None = RunStatus("running", "", "")
        self.runs: dict[str, Future[None]] = {}
        self.began = threading.Event()
        self._threads = ThreadPoolExecutor(len(tree))
        monkeypatch.setattr(run_monitor, "STATUS_POLL_INTERVAL_S", 0.0)
        monkeypatch.setattr(
            run_monitor, "make_run_status_reader", lambda superlink, run_id: lambda: self.state
        )
        monkeypatch.setattr(run, "END_POLL_INTERVAL_S", 0.05)
        monkeypatch.setattr(grid, "POLL_INTERVAL_S", 0.01)
        monkeypatch.setattr(run, "submit_edge_run", self._submit)
        monkeypatch.setenv("FLWR_HOME", str(home))

    def _submit(self, node: FlowerNode, invitation: JoinInvitation, link: str) -> None:
        children = self._tree[node.name]
        own = replace(
            read_discovery_settings(RUN_CONFIG),
            tier="edge",
            link=link,
            upstream=invitation.address,
            token=invitation.token,
            node=node.name,
            wait=LIMIT_S,
            devices=len(children),
            parent=invitation.parent,
            rounds=ROUNDS,
            reserve=node.get_config_number("reserve"),
            later=str(node.config.get("later", "")),
        )
        below = superlink(self._tree, node.name)
        self.runs[node.name] = self._threads.submit(run.run_polling_edge, below, own)


def superlink(tree: dict[str, list[str]], parent: str) -> LocalSuperLink:
    """Return the SuperLink of a node; its nodes with children have one of their own."""
    edge: NodeConfig = {"reserve": 2, "later": "porch"}  # no node can join later in this mode
    own: dict[str, NodeConfig] = {
        name: {"superlink": name, **edge} if name in tree else {} for name in tree[parent]
    }
    return LocalSuperLink(*(("", {"name": name, **config}) for name, config in own.items()))


def cloud(out: Path, tree: Any = TREE, **more: Any) -> None:
    config: dict[str, Any] = RUN_CONFIG | KEYS | {"devices": 3, "link": "flower", "out": str(out)}
    config |= more
    run.run_polling_cloud(superlink(tree, "cloud"), read_discovery_settings(config), config)


def test_the_bits_are_those_of_the_direct_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, hierfl: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    edges = Edges(monkeypatch, tmp_path / "home")
    with collector() as (url, requests):
        cloud(tmp_path / "run", **{"metrics.otlp": url})
    assert points(requests[-1])["hierfl_round", "flower"] == 2
    assert "this run sends about 11 messages in sequence" in capsys.readouterr().out
    for ended in edges.runs.values():
        ended.result(LIMIT_S)  # they have ended, and well
    sets = [part for key, value in KEYS.items() for part in ("--set", f"{key}={value}")]
    tree = ["--set", "edges.0.devices=2", "--set", "edges.1.devices=1", "--set", "runtime=memory"]
    assert hierfl("run", *tree, *sets, "--out", tmp_path / "direct").code == 0
    shas = {summary(tmp_path / out)["model_sha256"] for out in ("run", "direct")}
    assert len(shas) == 1


@pytest.mark.medium
def test_devices_take_the_clouds_order_of_classes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    edges = Edges(monkeypatch, tmp_path / "home")
    keys = {
        "model": "tests.support.samples.class_loaders:build",
        "data.dataset": "tests.support.samples.class_loaders:load_reversed_at_devices",
        "algorithm.lr": 0.3,
    }
    cloud(tmp_path / "run", **keys)
    for ended in edges.runs.values():
        ended.result(LIMIT_S)
    assert read_answers(tmp_path / "run") == [0, 1, 2, 3]


@pytest.mark.medium
def test_a_region_s_bits_are_those_of_the_direct_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, hierfl: Run
) -> None:
    edges = Edges(monkeypatch, tmp_path / "home", WITH_A_REGION)
    cloud(tmp_path / "run", WITH_A_REGION, devices=4)
    for ended in edges.runs.values():
        ended.result(LIMIT_S)
    assert {*edges.runs} == {"north", "south", "east", "west"}
    inner = "edges: [{name: east, devices: 2}, {name: west, devices: 1}]"
    tree = f"edges=[{{name: north, rounds: {ROUNDS}, {inner}}}, {{name: south, devices: 1}}]"
    sets = [f"{key}={value}" for key, value in KEYS.items()] + [tree, "runtime=memory"]
    given = [part for text in sets for part in ("--set", text)]
    assert hierfl("run", *given, "--out", tmp_path / "direct").code == 0
    shas = {summary(tmp_path / out)["model_sha256"] for out in ("run", "direct")}
    assert len(shas) == 1


def test_the_edges_end_with_a_run_that_is_stopped_while_their_devices_work(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    edges, free = Edges(monkeypatch, tmp_path / "home"), threading.Event()

    def work(*question: object) -> bytes:
        edges.state = RunStatus("finished", "stopped", "")
        assert free.wait(LIMIT_S)
        return b""

    monkeypatch.setattr(run, "handle_device_frame", work)
    monkeypatch.setattr(grid, "GOODBYE_TIMEOUT_S", 0.1)
    with pytest.raises(RunFailed, match=r"the run is over|the edge's own run does not answer"):
        cloud(tmp_path / "run")
    for ended in edges.runs.values():
        with pytest.raises(RunFailed, match="the cloud's run has stopped"):
            ended.result(LIMIT_S)
    free.set()
    for thread in threading.enumerate():
        if thread.name == "tunnel":  # it sets up loggers, which would change later tests
            thread.join(LIMIT_S)
