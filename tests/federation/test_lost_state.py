"""Files that are lost between the halves of a run: what is said to be lost before is lost after.

All nodes stop at once and resume from their checkpoints. If `recovery.find_lost` returns no node,
the result has the bits of the undisturbed run, and no node needed the whole model; else some did.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest

from hierfl.checkpoint.store import CheckpointStore
from hierfl.clients.device import make_device_app as device_app
from hierfl.cloud.strategy import HierarchicalStrategy
from hierfl.config import CLOUD, load_config
from hierfl.edge.cluster import EdgeCluster
from hierfl.edge.inner_node import make_inner_node_app as edge_app
from hierfl.link.frames import WireFrame
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder
from hierfl.link.traffic import FaultCounts
from hierfl.planning.plan import make_plan, resolve_config
from hierfl.protocol.messages import BaseAck, Report
from hierfl.protocol.vectors import hash_model
from hierfl.rounds.runner import ParentStateWriter
from hierfl.rounds.state import ParentState
from hierfl.runs.resume import find_lost_states
from tests.federation.crashing_nodes import RUN, SETS, TREE, _context
from tests.federation.toy import LAYOUT, ToyTrainer, cloud_rounds, schedule, toy_device

CONFIG = resolve_config(load_config(None, [*SETS, "algorithm.name=ef-muon", "algorithm.rounds=3"]))
PLAN = make_plan(CONFIG, LAYOUT, 0)
NODES = [*TREE, *(name for members in TREE.values() for name in members)]


class Power(BaseException):
    """It is gone, everywhere at once."""


class Node(RequestResponder):
    """A node that answers so many messages, and then the power goes."""

    left: Iterator[int] | None = None

    def answer(self, frame: WireFrame) -> WireFrame:
        if Node.left is not None and next(Node.left, None) is None:
            raise Power
        return super().answer(frame)


class Federation:
    """All nodes of CONFIG, from what they have in a folder."""

    def __init__(self, folder: Path) -> None:
        self.grids: list[MemoryGrid] = []
        edges = {edge: self._edge(folder, edge) for edge in TREE}
        self.grids.append(MemoryGrid(edges, 1.0))
        base, none = np.linspace(-1, 1, LAYOUT.d, dtype=np.float32), np.zeros(0, np.float32)
        files = CheckpointStore(folder, CLOUD).join_run(RUN)
        kept = files.restore_last(lambda kept: ParentState.from_checkpoint(kept, PLAN.algorithm))
        state = kept or ParentState.from_initial_model(PLAN.algorithm, base, none)
        rounds = cloud_rounds(CONFIG, PLAN, self.grids[-1], state, ParentStateWriter(files, RUN))
        self.strategy = HierarchicalStrategy(rounds, schedule(CONFIG))

    def _edge(self, folder: Path, edge: str) -> Node:
        devices = {name: self._device(folder, name) for name in TREE[edge]}
        self.grids.append(MemoryGrid(devices, 1.0))
        store = CheckpointStore(folder, edge)
        cluster = EdgeCluster(edge, self.grids[-1], CONFIG, lambda news: None, store)
        cluster.join_run(RUN)
        return Node(edge_app(cluster), _context(), None)

    def _device(self, folder: Path, name: str) -> Node:
        trainer = ToyTrainer(0.1 * len(name), 10 + len(name), LAYOUT)
        device = toy_device(name, CONFIG, PLAN, trainer, CheckpointStore(folder, name))
        device.join_run(RUN)
        return Node(device_app(device), _context(), device.vote)

    def run(self) -> tuple[str, FaultCounts]:
        strategy = self.strategy
        strategy.start()
        return hash_model(strategy.base), strategy.rounds.send_final_base()[1]


@pytest.fixture(scope="module")
def undisturbed() -> str:
    with TemporaryDirectory() as folder:
        return Federation(Path(folder)).run()[0]


def halves(folder: Path, messages: int) -> None:
    """Run a federation until so many messages are answered."""
    Node.left = iter(range(messages))
    with suppress(Power):
        Federation(folder).run()
    Node.left = None


@pytest.mark.parametrize("notes", ["kept", "missing", "damaged"])
def test_an_edge_repeats_a_finished_round_only_without_its_decisions(
    notes: str, undisturbed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The power goes when east has the second base, and its devices do not."""
    bring, train, trained = EdgeCluster._sync_children, EdgeCluster._train_round, []

    def fail(cluster: EdgeCluster, evaluate: bool) -> BaseAck:
        if cluster.start.round == 2:
            raise Power
        return bring(cluster, evaluate)

    def count(cluster: EdgeCluster, common: bytes) -> Report:
        trained.append((cluster.start.node, cluster.start.round))
        return train(cluster, common)

    with monkeypatch.context() as patch, pytest.raises(Power):  # noqa: PT012
        patch.setattr(EdgeCluster, "_sync_children", fail)
        Federation(tmp_path).run()
    file = tmp_path / RUN / "east.notes"
    if notes == "missing":
        file.unlink()
    elif notes == "damaged":
        file.write_bytes(file.read_bytes()[:-1])
    monkeypatch.setattr(EdgeCluster, "_train_round", count)
    base, faults = Federation(tmp_path).run()
    assert (base, faults.lost) == (undisturbed, 0)
    assert (("east", 1) in trained) == (notes != "kept")


@pytest.mark.medium
@pytest.mark.parametrize("messages", range(9, 46, 3))
def test_state_reported_as_lost_is_really_lost(messages: int, undisturbed: str) -> None:
    seen = set()
    for victim, how in product(NODES, ("newest", "older", "both")):
        with TemporaryDirectory() as name:
            folder = Path(name)
            halves(folder, messages)
            files = CheckpointStore(folder, victim).open_run(RUN)
            for round_ in {
                "newest": files.list_rounds()[-1:],
                "older": files.list_rounds()[:-1],
            }.get(how, files.list_rounds()):
                (folder / RUN / f"{victim}.{round_}.state").write_bytes(b"damaged")
            cloud = CheckpointStore(folder, CLOUD).open_run(RUN).list_valid_rounds()[-1]
            rounds = {
                node: frozenset(CheckpointStore(folder, node).open_run(RUN).list_valid_rounds())
                for node in NODES
            }
            notes = {
                edge: CheckpointStore(folder, edge).open_run(RUN).read_notes() for edge in TREE
            }
            decided = {(edge, kept.round) for edge, kept in notes.items() if kept}
            lost = find_lost_states(TREE, cloud, rounds, decided)
            base, faults = Federation(folder).run()
        case = victim, how, lost, cloud, rounds
        assert bool(lost) == bool(faults.lost), case
        if not lost:
            assert base == undisturbed, case
        seen.add(bool(lost))
    if messages > 30:
        assert seen == {True, False}
