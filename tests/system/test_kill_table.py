"""An uneven tree, under every algorithm: a device, an edge and the cloud are killed in one run."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from tests.support.nodes.harness import TINY_DATA, metrics
from tests.support.nodes.killed_run import killed_run

pytestmark = [pytest.mark.system, pytest.mark.slow]

ROUNDS = 30
KILLS = {6: "duo-1", 14: "solo", 22: "cloud"}
"""Whom to kill once so many rounds are done."""

SETS = [
    *TINY_DATA,
    "model=mlp",
    "algorithm.batch_size=8",
    "data.partition={kind: dirichlet, alpha: 0.5}",
    "algorithm.edge_steps=4",
    f"algorithm.rounds={ROUNDS}",
    "edges.0={name: solo, devices: 1}",
    "edges.1={name: duo, devices: 2}",
]


@pytest.mark.parametrize("algorithm", BUILT_IN_ALGORITHMS)
def test_one_kill_on_each_tier_changes_no_bit(algorithm: str, tmp_path: Path) -> None:
    sets = [*SETS, f"algorithm.name={algorithm}"]
    out = killed_run(sets, KILLS, tmp_path)
    assert [line["round"] for line in metrics(out)] == list(range(1, ROUNDS + 1))


def test_masked_votes_lead_to_the_same_bits(tmp_path: Path) -> None:
    sets = [*SETS, "edges.0.devices=3", "edges.1.devices=4", "privacy.kind=secure-sum"]
    out = killed_run(sets, KILLS, tmp_path)
    assert [line["round"] for line in metrics(out)] == list(range(1, ROUNDS + 1))
