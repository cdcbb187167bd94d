"""Runs of real processes write a row for each node and round, together with other features."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from hierfl import load_run
from hierfl.runs.node_table import NodeTable, read_node_table
from tests.support.apps.flower_apps import write_app
from tests.support.nodes.harness import TINY, hierfl, kill_all, started, summary
from tests.support.waiting.events import LIMIT_S, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(400)]

EDGE = "edges=[{name: hall, devices: 3}]"
DEVICES = ["hall-0", "hall-1", "hall-2"]

APP = """
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()

@client.train()
def train(message, context):
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": 1})
    content = RecordDict({"arrays": ArrayRecord([weights + 1]), "metrics": metrics})
    return Message(content, reply_to=message)

@client.evaluate()
def evaluate(message, context):
    metrics = MetricRecord({"num-examples": 1, "loss": 1.0})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)

@server.main()
def main(grid, context):
    FedAvg().start(grid, ArrayRecord([np.zeros(5000, np.float32)]), num_rounds=2)
"""


def list_settings(*settings: str) -> list[str]:
    return [f"--set={setting}" for setting in settings]


def run_votes(out: Path, *settings: str) -> NodeTable:
    options = list_settings("algorithm.rounds=2", EDGE, *settings)
    done = hierfl("run", "--out", str(out), *TINY, *options, timeout=2 * LIMIT_S)
    assert done.returncode == 0, done.stderr
    return load_run(out).nodes


def list_keys(rounds: int, phases: list[str], nodes: list[str]) -> list[tuple[int, str, str]]:
    return [(t, phase, node) for t in range(1, rounds + 1) for phase in phases for node in nodes]


def get_keys(table: NodeTable) -> list[tuple[int, str, str]]:
    return [(row.round, row.phase, row.node) for row in table]


def test_measuring_keeps_the_model_and_can_be_switched_off(tmp_path: Path) -> None:
    table = run_votes(tmp_path / "on", "watts={'*': 2}")
    assert get_keys(table) == list_keys(2, ["train"], ["cloud", "hall", *DEVICES])
    assert all(row.joules == pytest.approx(2 * row.cpu_s, abs=1e-5) for row in table)
    assert {row.estimated for row in table} == {("joules",)}
    total = load_run(tmp_path / "on").metrics[-1]["node_costs"]["joules"]
    assert total == pytest.approx(sum(table.column("joules")), rel=0.1)
    assert not run_votes(tmp_path / "off", "nodes_csv=false")
    assert summary(tmp_path / "on")["model_sha256"] == summary(tmp_path / "off")["model_sha256"]


def test_regions_and_the_evaluations_of_devices_have_rows(tmp_path: Path) -> None:
    region = "edges=[{name: north, rounds: 2, edges: [{name: hall, devices: 3}]}]"
    table = run_votes(tmp_path, region, "evaluate.at=devices", "data.validation=0.2")
    nodes = ["cloud", "north", "hall", *DEVICES]
    assert get_keys(table) == list_keys(2, ["train", "evaluate"], nodes)
    assert all(table.column("memory"))
    places = [("cloud", ""), ("region", "cloud"), ("edge", "north"), ("device", "hall")]
    assert [(row.role, row.parent) for row in table[:4]] == places


def test_with_privacy_devices_have_no_rows(tmp_path: Path) -> None:
    table = run_votes(tmp_path, "privacy.kind=secure-sum")
    assert set(table.column("node")) == {"cloud", "hall"}


def test_a_killed_run_has_each_row_once_after_it_is_resumed(tmp_path: Path) -> None:
    options = ["--out", str(tmp_path), *TINY, *list_settings("algorithm.rounds=200", EDGE)]
    with started("run", *options) as run:
        wait_until(lambda: len(read_node_table(tmp_path / "nodes.csv")) > 15)
        kill_all(run, tmp_path)
    done = hierfl("run", "--resume", "--out", str(tmp_path), timeout=2 * LIMIT_S)
    assert done.returncode == 0, done.stderr
    assert get_keys(load_run(tmp_path).nodes) == list_keys(
        200, ["train"], ["cloud", "hall", *DEVICES]
    )


@pytest.mark.parametrize(
    "options",
    ["", "--edges 2 --edge-rounds 2", "--edges 2 --edge-mode relay --one-bit --processes 1"],
)
@pytest.mark.slow(cases=2)
def test_a_flower_app_has_rows_and_joules(options: str, tmp_path: Path) -> None:
    write_app(tmp_path / "app", APP)
    arguments = ["app", "--nodes", "4", "--out", "run", "--set", "meter={'*': echo 3}"]
    done = hierfl("flower", "run", *arguments, *options.split(), cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    run = load_run(tmp_path / "run")
    nodes = run.config.tree.roles
    assert Counter(get_keys(run.nodes)) == Counter(list_keys(2, ["train", "evaluate"], [*nodes]))
    assert all(row.joules and row.compute_s and row.memory for row in run.nodes)
    assert ("memory" in run.nodes[-1].estimated) == ("--processes" in options)
    assert run.metrics[-1]["node_costs"]["metered"] == len(nodes)


LATE_START = """
import sys
import time
from pathlib import Path

if "node-1" in sys.argv:
    time.sleep(5)
    Path("loaded").touch()
"""


@pytest.mark.cold_start
def test_an_apps_first_round_does_not_include_the_start_of_a_device(tmp_path: Path) -> None:
    checking = APP.replace("    FedAvg()", "    assert Path('loaded').exists()\n    FedAvg()")
    write_app(tmp_path / "app", LATE_START + checking)
    done = hierfl("flower", "run", "app", "--nodes", "2", "--edges", "1", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
