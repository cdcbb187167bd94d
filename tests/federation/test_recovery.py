"""Crashes in a federation in memory: any nodes, after any number of messages, in any combination.

A crash here loses everything but the checkpoints: the node is built anew, and the message that it
was working on is delivered again, as the link does when a child comes back.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hierfl.config import CLOUD, load_config
from tests.federation.crashing_nodes import (
    MOMENTS,
    SETS,
    run,
)
from tests.support.suite.effort import cases

REGION = "{name: region, rounds: 2, edges: [{name: a, devices: 2}, {name: b, devices: 1}]}"
NESTED = f"{{name: outer, edges: [{REGION}, {{name: c, devices: 1}}]}}"
BY_LOSS = "algorithm.selection=tests.federation.own_selections:highest_loss"


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "sets",
    [
        [],
        ["algorithm.tie=keep"],
        ["algorithm.name=hier-sgd"],
        ["algorithm.name=ef-lion"],
        ["algorithm.name=dc-hier-signsgd"],
        ["algorithm.name=ef-muon", "algorithm.participation=0.5", "algorithm.rounds=5"],
        ["algorithm.name=dc-hier-signsgd", "algorithm.participation=0.5", "algorithm.rounds=5"],
        ["algorithm.name=ef-fedavg", "algorithm.participation=0.5", "algorithm.rounds=5"],
        ["algorithm.name=ef-muon", "algorithm.options.aggregation=trust", "algorithm.rounds=5"],
        ["overlap.rounds=1", "algorithm.rounds=5"],
        [BY_LOSS, "edges.0.devices=3", "algorithm.participation=0.6", "algorithm.rounds=5"],
        ["overlap.rounds=1", "algorithm.rounds=5", "algorithm.name=ef-muon"],
        [f"edges.0={REGION}"],
        [f"edges.0={NESTED}"],
        [f"edges.0={REGION}", "algorithm.name=dc-hier-signsgd"],
        [f"edges.0={NESTED}", "algorithm.name=ef-muon"],
    ],
)
@pytest.mark.parametrize("machine", [False, True], ids=["process", "machine"])
def test_crashes_change_no_bit(sets: list[str], machine: bool) -> None:
    with TemporaryDirectory() as folder:
        expected, _ = run({}, False, sets, Path(folder))

    names = [name for name in load_config(None, [*SETS, *sets]).tree.roles if name != CLOUD]
    survived = 0

    @settings(max_examples=cases(24), derandomize=True)
    @given(st.dictionaries(st.sampled_from(names), MOMENTS, min_size=1, max_size=3))
    def check(crashes: dict[str, dict[int, str]]) -> None:
        nonlocal survived
        with TemporaryDirectory() as folder:
            copies = {name: dict(moments) for name, moments in crashes.items()}
            base, restarts = run(copies, machine, sets, Path(folder))
        assert base == expected
        survived += restarts

    check()
    assert survived > cases(12)


@pytest.mark.medium
def test_a_round_that_is_repeated_is_finished(tmp_path: Path) -> None:
    """An edge that is restarted meanwhile does not go on with the votes of the first time."""
    sets = ["edges.0.devices=1", "edges.1.devices=3", "algorithm.rounds=2"]
    crashes = {"west-1": {5: "before", 8: "before"}, "west-2": {10: "after"}}
    assert run(crashes, True, sets, tmp_path / "a")[0] == run({}, True, sets, tmp_path / "b")[0]
