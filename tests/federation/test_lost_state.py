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

from hierfl.clients.device import client_app as device_app
from hierfl.cloud.strategy import HierStrategy
from hierfl.config import CLOUD, load_config
from hierfl.edge.cluster import Cluster
from hierfl.edge.inner_node import client_app as edge_app
from hierfl.link.client import Responder
from hierfl.link.frames import WireFrame
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.traffic import FaultCounts
from hierfl.planning.plan import make_plan, resolve
from hierfl.protocol.checkpoint_files import CheckpointStore
from hierfl.protocol.messages import BaseAck, Report
from hierfl.protocol.vectors import model_hash
from hierfl.rounds.rounds import StateWriter
from hierfl.rounds.state import ParentState
from hierfl.runs.resume import find_lost
from tests.federation.test_recovery import RUN, SETS, TREE, _context
from tests.federation.toy import LAYOUT, ToyTrainer, cloud_rounds, schedule, toy_device

CONFIG = resolve(load_config(None, [*SETS, "algorithm.name=ef-lion", "algorithm.rounds=3"]))
PLAN = make_plan(CONFIG, LAYOUT, 0)
NODES = [*TREE, *(name for members in TREE.values() for name in members)]


class Power(BaseException):
    """It is gone, everywhere at once."""


class Node(Responder):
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
        files = CheckpointStore(folder, CLOUD).join(RUN)
        kept = files.restore_last(lambda kept: ParentState.unpack(kept, PLAN.algorithm))
        state = kept or ParentState.first(PLAN.algorithm, base, none)
        rounds = cloud_rounds(CONFIG, PLAN, self.grids[-1], state, StateWriter(files, RUN))
        self.strategy = HierStrategy(rounds, schedule(CONFIG))

    def _edge(self, folder: Path, edge: str) -> Node:
        devices = {name: self._device(folder, name) for name in TREE[edge]}
        self.grids.append(MemoryGrid(devices, 1.0))
        store = CheckpointStore(folder, edge)
        cluster = Cluster(edge, self.grids[-1], CONFIG, lambda news: None, store)
        cluster.join(RUN)
        return Node(edge_app(cluster), _context(), None)

    def _device(self, folder: Path, name: str) -> Node:
        trainer = ToyTrainer(0.1 * len(name), 10 + len(name), LAYOUT)
        device = toy_device(name, CONFIG, PLAN, trainer, CheckpointStore(folder, name))
        device.join(RUN)
        return Node(device_app(device), _context(), device.vote)

    def run(self) -> tuple[str, FaultCounts]:
        strategy = self.strategy
        strategy.start(self.grids[-1])
        return model_hash(strategy.base), strategy.rounds.finish()[1]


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
    bring, train, trained = Cluster._bring_children, Cluster._train, []

    def fail(cluster: Cluster, evaluate: bool) -> BaseAck:
        if cluster.start.round == 2:
            raise Power
        return bring(cluster, evaluate)

    def count(cluster: Cluster, common: bytes) -> Report:
        trained.append((cluster.start.node, cluster.start.round))
        return train(cluster, common)

    with monkeypatch.context() as patch, pytest.raises(Power):  # noqa: PT012
        patch.setattr(Cluster, "_bring_children", fail)
        Federation(tmp_path).run()
    file = tmp_path / RUN / "east.notes"
    if notes == "missing":
        file.unlink()
    elif notes == "damaged":
        file.write_bytes(file.read_bytes()[:-1])
    monkeypatch.setattr(Cluster, "_train", count)
    base, faults = Federation(tmp_path).run()
    assert (base, faults.lost) == (undisturbed, 0)
    assert (("east", 1) in trained) == (notes != "kept")


@pytest.mark.some(2)
@pytest.mark.parametrize("messages", range(9, 46, 3))
def test_what_is_said_to_be_lost_is_lost(messages: int, undisturbed: str) -> None:
    seen = set()
    for victim, how in product(NODES, ("newest", "older", "both")):
        with TemporaryDirectory() as name:
            folder = Path(name)
            halves(folder, messages)
            files = CheckpointStore(folder, victim).run(RUN)
            for round_ in {"newest": files.rounds()[-1:], "older": files.rounds()[:-1]}.get(
                how, files.rounds()
            ):
                (folder / RUN / f"{victim}.{round_}.state").write_bytes(b"damaged")
            cloud = CheckpointStore(folder, CLOUD).run(RUN).valid_rounds()[-1]
            rounds = {
                node: frozenset(CheckpointStore(folder, node).run(RUN).valid_rounds())
                for node in NODES
            }
            notes = {edge: CheckpointStore(folder, edge).run(RUN).noted() for edge in TREE}
            decided = {(edge, kept.round) for edge, kept in notes.items() if kept}
            lost = find_lost(TREE, cloud, rounds, decided)
            base, faults = Federation(folder).run()
        case = victim, how, lost, cloud, rounds
        assert bool(lost) == bool(faults.lost), case
        if not lost:
            assert base == undisturbed, case
        seen.add(bool(lost))
    if messages > 30:
        assert seen == {True, False}
