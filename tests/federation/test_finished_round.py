"""Where timing decides a round's result, a restarted edge or region repeats no reported round."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from hierfl.checkpoint.state import Checkpoint
from hierfl.checkpoint.store import CheckpointStore
from hierfl.edge.inner_node import AnyInnerNode, make_inner_node
from hierfl.protocol.messages import BaseAck, Report
from hierfl.rounds.finished_round import FinishedRound
from tests.federation.toy import Toy, toy

KEYS = ["algorithm.name=ef-muon", "quorum={devices: 0.6, late: count}"]
REGION = "edges=[{name: north, rounds: 2, edges: [{name: east, devices: 3}]}]"
SELECTION = [
    "algorithm.selection=tests.federation.own_selections:highest_loss",
    "algorithm.participation=0.6",
]


def restart(federation: Toy, name: str, state: Path) -> AnyInnerNode:
    store = CheckpointStore(state, name)
    node = make_inner_node(federation.config, name, federation.grids[name], lambda _: None, store)
    node.join_run("run")
    return node


def count_gradients(federation: Toy) -> int:
    return sum(trainer.calls for trainer in federation.trainers.values())


@pytest.mark.parametrize(("name", "keys"), [("east", []), ("east", SELECTION), ("north", [REGION])])
def test_a_restarted_node_has_its_report_and_state(tmp_path: Path, name: str, keys: list[str]):
    federation = toy([*KEYS, *keys], state=tmp_path)
    federation.strategy.start()  # the final model is not sent yet
    killed = federation.inner[name]
    gradients = count_gradients(federation)
    restarted = restart(federation, name, tmp_path)
    assert restarted.run_round(3, b"") == killed.run_round(3, b"")
    assert count_gradients(federation) == gradients
    before, after = (node._make_round_end_checkpoint() for node in (killed, restarted))
    np.testing.assert_equal(after.arrays, before.arrays)
    for key in ("observed", "answered_steps", "region"):
        assert after.values.get(key) == before.values.get(key)


def test_a_round_that_was_undone_is_not_resumed(tmp_path: Path) -> None:
    federation = toy(KEYS, state=tmp_path)
    federation.strategy.start()
    assert federation.inner["east"]._restart_round(3)
    assert not restart(federation, "east", tmp_path).is_finished


def test_nothing_is_saved_where_a_repeated_round_has_the_same_result(tmp_path: Path) -> None:
    toy(state=tmp_path).strategy.start()
    assert not any(tmp_path.rglob("*.notes.finished"))


def test_the_replies_are_restored_whole() -> None:
    ack = BaseAck("hash", 7, b"opening", common=[b"a", b""], privacy=[0.5], has_lost_state=True)
    report = Report(b"tally", 28, 0.1, 3, unfinished=["a"])
    saved = FinishedRound(2, Checkpoint("run", 5, {}, {}), ack, report).to_checkpoint()
    restored = FinishedRound.from_checkpoint(saved)
    assert (restored.round, restored.ack, restored.report) == (2, ack, report)
