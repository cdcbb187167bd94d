"""Four tiers, unequal: a node on each is killed, and the run ends in the undisturbed model."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.runs.status import read_status
from tests.support.nodes.harness import TINY_DATA, summary
from tests.support.nodes.killed_run import killed_run

pytestmark = pytest.mark.system

ROUNDS = 12
KILLS = {2: "north", 4: "b", 6: "a-1", 8: "cloud"}
"""Whom to kill once so many rounds are done: a region, an edge, a device, the cloud."""

EDGES = (
    "edges=[{name: north, rounds: 2, edges: [{name: a, devices: 2}, {name: b, devices: 1}]}, "
    "{name: south, devices: 1}]"
)
SETS = [
    *TINY_DATA,
    "model=mlp",
    "algorithm.batch_size=8",
    "algorithm.name=ef-muon",
    "algorithm.edge_steps=4",
    f"algorithm.rounds={ROUNDS}",
    EDGES,
]


@pytest.mark.slow
def test_a_kill_on_each_of_four_tiers_changes_no_bit(tmp_path: Path) -> None:
    out = killed_run(SETS, KILLS, tmp_path)
    assert summary(out)["bytes"].keys() >= {"region_up", "region_down"}
    north, south = read_status(out)["edges"]
    assert [edge["name"] for edge in north["devices"]] == ["a", "b"]
    assert [device["name"] for device in north["devices"][0]["devices"]] == ["a-0", "a-1"]
    assert [device["name"] for device in south["devices"]] == ["south-0"]
