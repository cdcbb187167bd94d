"""Crashes in a federation in memory: any nodes, after any number of messages, in any combination.

A crash here loses everything but the checkpoints: the node is built anew, and the message that it
was working on is delivered again, as the link does when a child comes back.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp
from hypothesis import given, settings
from hypothesis import strategies as st

from hierfl.checkpoint.store import CheckpointStore
from hierfl.clients.device import make_device_app as device_app
from hierfl.clients.masked import make_vote_handler
from hierfl.cloud.strategy import HierarchicalStrategy
from hierfl.config import CLOUD, load_config
from hierfl.edge.inner_node import make_inner_node
from hierfl.edge.inner_node import make_inner_node_app as edge_app
from hierfl.link.frames import WireFrame
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder, VoteHandler
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import make_plan, resolve_config
from hierfl.protocol.vectors import hash_model
from hierfl.rounds.state import ParentState
from tests.effort import cases
from tests.federation.toy import LAYOUT, ToyTrainer, cloud_rounds, schedule, toy_device

RUN = "run"
TREE = {"east": ("east-0", "east-1"), "west": ("west-0",)}
NAMES = [*TREE, *(name for members in TREE.values() for name in members)]
SETS = ["algorithm.edge_steps=3", "algorithm.rounds=3", "edges.0.devices=2", "edges.1.devices=1"]
REGION = "{name: region, rounds: 2, edges: [{name: a, devices: 2}, {name: b, devices: 1}]}"
NESTED = f"{{name: outer, edges: [{REGION}, {{name: c, devices: 1}}]}}"
BY_LOSS = "algorithm.selection=tests.federation.test_device_selection:highest_loss"


class Crash(BaseException):
    """The process is gone: nothing in it may catch this."""


class Node(RequestResponder):
    """A child that is built anew after a crash.

    Args:
        build: returns the node's app, fresh from its checkpoints, and what answers its steps.
        crashes: message number to how: "before" the work on it, or "after" it, before the reply.
    """

    def __init__(
        self, build: Callable[[], tuple[ClientApp, VoteHandler | None]], crashes: dict[int, str]
    ) -> None:
        self._build = build
        self._crashes = crashes
        self._seen = 0
        self.restarts = 0
        self._start()

    def _start(self) -> None:
        app, vote = self._build()
        super().__init__(app, _context(), vote)

    def answer(self, frame: WireFrame) -> WireFrame:
        while True:
            self._seen += 1
            how = self._crashes.pop(self._seen, None)
            try:
                if how == "before":
                    raise Crash
                reply = super().answer(frame)
                if how == "after":
                    raise Crash
                return reply
            except Crash:
                self.crash()

    def crash(self) -> None:
        """Lose everything that is not on disk."""
        self.restarts += 1
        self._start()


class DeviceNode(Node):
    """A device whose crash may take its edge with it: the machine went down."""

    def __init__(
        self,
        build: Callable[[], tuple[ClientApp, VoteHandler | None]],
        crashes: dict[int, str],
        machine: bool,
    ) -> None:
        super().__init__(build, crashes)
        self._machine = machine

    def crash(self) -> None:
        super().crash()
        if self._machine:
            raise Crash


def toy_trainer(name: str) -> ToyTrainer:
    return ToyTrainer(0.1 * len(name), 10 + len(name), LAYOUT)


def run(
    crashes: dict[str, dict[int, str]],
    machine: bool,
    sets: list[str],
    folder: Path,
    trainer_of: Callable[[str], Any] = toy_trainer,
    layout: Layout = LAYOUT,
) -> tuple[str, int]:
    """Run a federation; return the last base's hash and the number of restarts."""
    config = resolve_config(load_config(None, [*SETS, *sets]))
    plan = make_plan(config, layout, 0)
    nodes: list[Node] = []

    def child(name: str) -> Node:
        """Return a node with all that is below it."""
        store = CheckpointStore(folder, name)
        if name not in config.tree.children:

            def build() -> tuple[ClientApp, VoteHandler | None]:
                device = toy_device(name, config, plan, trainer_of(name), store)
                device.join_run(RUN)
                return device_app(device), make_vote_handler(device)

            node: Node = DeviceNode(build, crashes.get(name, {}), machine)
        else:
            children = {each: child(each) for each in config.tree.children[name]}

            def build() -> tuple[ClientApp, VoteHandler | None]:
                node = make_inner_node(
                    config, name, MemoryGrid(children, 1.0), lambda news: None, store
                )
                node.join_run(RUN)
                return edge_app(node), None

            node = Node(build, crashes.get(name, {}))
        nodes.append(node)
        return node

    grid = MemoryGrid({name: child(name) for name in config.tree.children[CLOUD]}, 1.0)
    base = np.linspace(-1, 1, layout.d, dtype=np.float32)
    state = ParentState.from_initial_model(plan.algorithm, base, np.zeros(0, np.float32))
    strategy = HierarchicalStrategy(cloud_rounds(config, plan, grid, state), schedule(config))
    strategy.start()
    strategy.rounds.send_final_base()
    return hash_model(strategy.base), sum(node.restarts for node in nodes)


MOMENTS = st.dictionaries(st.integers(1, 16), st.sampled_from(["before", "after"]), max_size=3)


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "sets",
    [
        [],
        ["algorithm.tie=keep"],
        ["algorithm.name=hier-sgd"],
        ["algorithm.name=ef-lion"],
        ["algorithm.name=dc-hier-signsgd"],
        ["algorithm.name=ef-lion", "algorithm.participation=0.5", "algorithm.rounds=5"],
        ["algorithm.name=dc-hier-signsgd", "algorithm.participation=0.5", "algorithm.rounds=5"],
        ["algorithm.name=ef-fedavg", "algorithm.participation=0.5", "algorithm.rounds=5"],
        ["algorithm.name=ef-lion", "algorithm.options.aggregation=trust", "algorithm.rounds=5"],
        ["overlap.rounds=1", "algorithm.rounds=5"],
        [BY_LOSS, "edges.0.devices=3", "algorithm.participation=0.6", "algorithm.rounds=5"],
        ["overlap.rounds=1", "algorithm.rounds=5", "algorithm.name=ef-lion"],
        [f"edges.0={REGION}"],
        [f"edges.0={NESTED}"],
        [f"edges.0={REGION}", "algorithm.name=dc-hier-signsgd"],
        [f"edges.0={NESTED}", "algorithm.name=ef-lion"],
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


def _context() -> Context:
    return Context(1, 0, {}, RecordDict(), {})
