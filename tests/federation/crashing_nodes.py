"""A toy federation whose nodes crash at chosen moments, and start again from their checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp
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
from tests.federation.toy import LAYOUT, ToyTrainer, cloud_rounds, schedule, toy_device

RUN = "run"
TREE = {"east": ("east-0", "east-1"), "west": ("west-0",)}
NAMES = [*TREE, *(name for members in TREE.values() for name in members)]
SETS = ["algorithm.edge_steps=3", "algorithm.rounds=3", "edges.0.devices=2", "edges.1.devices=1"]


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
            children = {child_name: child(child_name) for child_name in config.tree.children[name]}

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


def _context() -> Context:
    return Context(1, 0, {}, RecordDict(), {})
