"""Rounds that overlap: nodes on each tier are killed, and the run ends in the undisturbed model."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.nodes.harness import TINY_DATA
from tests.support.nodes.killed_run import killed_run

pytestmark = pytest.mark.system

ROUNDS = 16
KILLS = {3: "west", 6: "west-1", 9: "cloud", 12: "east"}
"""Whom to kill once so many rounds are done."""

SETS = [
    *TINY_DATA,
    "model=mlp",
    "algorithm.batch_size=8",
    "algorithm.name=ef-muon",
    "algorithm.edge_steps=4",
    f"algorithm.rounds={ROUNDS}",
    "edges.0.devices=1",
    "edges.1.devices=2",
    "overlap.rounds=1",
]


@pytest.mark.slow
def test_a_kill_on_each_tier_changes_no_bit(tmp_path: Path) -> None:
    killed_run(SETS, KILLS, tmp_path)
