"""A federation small enough to compute by hand: quadratic losses, in memory, without torch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from flwr.app import Context, RecordDict

from hierfl.algorithms.schedule import LearningRateSchedule
from hierfl.checkpoint.store import CheckpointStore
from hierfl.clients.device import TrainingDevice
from hierfl.clients.device import make_device_app as device_app
from hierfl.clients.masked import make_vote_handler
from hierfl.cloud.rates import RoundRates
from hierfl.cloud.strategy import HierarchicalStrategy
from hierfl.config import CLOUD, Config, load_config
from hierfl.edge.inner_node import AnyInnerNode, make_inner_node
from hierfl.edge.inner_node import make_inner_node_app as edge_app
from hierfl.link.base_grid import BaseGrid
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder
from hierfl.link.traffic import FaultCounts, TwoWayTraffic
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import RunPlan, make_plan, resolve_config
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.protocol.sample_weights import SampleWeights
from hierfl.rounds.runner import ParentStateWriter, RoundRunner
from hierfl.rounds.state import ParentState, RoundResult
from hierfl.telemetry.progress import NodeProgress
from hierfl.telemetry.tier_traffic import TierTraffic

LAYOUT = Layout(("matrix", "bias"), ((5, 7), (6,)))

REGION = """edges=[{name: r, rounds: 2, edges: [{name: a, devices: 2}, {name: b, devices: 1}]},
                   {name: c, devices: 2}]"""

MASKED = "privacy.kind=secure-sum"
TARGETS = {f"{edge}-{i}": 0.3 * i - 0.2 for edge in ("east", "west") for i in range(3)}


class ToyModel:
    """What a device and the cloud need of a model."""

    def __init__(self, layout: Layout, buffers: int = 0) -> None:
        self.layout = layout
        self.buffer_layout = Layout(("statistics",), ((buffers,),))
        self.personal_layout = Layout((), ())
        self.weights = self.parameters = np.linspace(-1, 1, layout.d, dtype=np.float32)
        self.gradient = np.zeros(layout.d, np.float32)
        self.statistics = np.zeros(buffers, np.float32)

    def enter(self) -> None:
        """The model is on the host."""

    def release_gradient(self) -> None:
        self.gradient = np.zeros_like(self.gradient)

    def buffers(self) -> np.ndarray:
        return self.statistics.copy()

    def set_buffers(self, flat: np.ndarray) -> None:
        self.statistics = flat.copy()


class ToyTrainer:
    """The gradient of |w - target|^2 / 2, plus noise from the step's generator.

    Attributes:
        poison: the calls, counted from 1 over the run, whose gradient has the value `poisoned`.
    """

    def __init__(self, target: float, examples: int, layout: Layout, buffers: int = 0) -> None:
        self.model = ToyModel(layout, buffers)
        self.examples = examples
        self.target = np.float32(target)
        self.poison: set[int] = set()
        self.poisoned = np.nan
        self.calls = 0

    def compute_gradient(self, generator: np.random.Generator) -> float:
        self.calls += 1
        noise = generator.standard_normal(self.model.layout.d, np.float32)
        self.model.gradient[:] = self.model.weights - self.target + noise
        loss = float(np.mean(self.model.gradient**2))
        if self.calls in self.poison:
            self.model.gradient[3] = self.poisoned
        self.model.statistics += self.examples
        return loss

    def use_running_statistics(self, buffers, batches):
        return nullcontext()

    def export_state(self) -> bytes:
        return b""

    def restore_state(self, kept: bytes) -> None:
        assert not kept

    def evaluate(self, metric: str) -> EvaluationSums:
        loss = float(np.mean((self.model.weights.astype(np.float64) - self.target) ** 2))
        sums = {"examples": np.array(float(self.examples)), metric: np.array(loss * self.examples)}
        return EvaluationSums(sums, loss)


@dataclass
class Toy:
    """A whole tree in memory.

    Attributes:
        config: resolved.
        plan: what it means for the toys' model.
        trainers: by device.
        devices: by name.
        results: one a round.
        grids: by parent.
        traffic: on all links, once it has run.
        inner: the edges and regions, by name.
    """

    config: Config
    plan: RunPlan
    trainers: dict[str, ToyTrainer]
    devices: dict[str, TrainingDevice]
    grid: MemoryGrid
    strategy: HierarchicalStrategy
    results: list[RoundResult]
    news: list[NodeProgress] = field(default_factory=list)
    grids: dict[str, MemoryGrid] = field(default_factory=dict)
    traffic: TierTraffic = field(default_factory=TierTraffic)
    inner: dict[str, AnyInnerNode] = field(default_factory=dict)

    def run(self) -> tuple[TwoWayTraffic, FaultCounts]:
        """Run all rounds; return the devices' traffic, and all faults."""
        self.strategy.start()
        self.traffic, faults = self.strategy.finish()
        return self.traffic.devices, faults


def toy(
    sets: Sequence[str] = (),
    *,
    targets: Mapping[str, float] | None = None,
    examples: Mapping[str, int] | None = None,
    layout: Layout = LAYOUT,
    buffers: int = 0,
    state: Path | None = None,
) -> Toy:
    """Build the default tree (east-0..2, west-0..2) over toy trainers; `state` has checkpoints.

    Unless `sets` name another algorithm, it takes a majority vote, whose bits tests can predict.
    """
    usual = ["algorithm.name=hier-signsgd", "algorithm.edge_steps=4", "algorithm.rounds=3"]
    config = resolve_config(load_config(None, [*usual, *sets]))
    names = config.tree.devices
    trainers = {
        name: ToyTrainer(
            (targets or {}).get(name, 0.5), (examples or {}).get(name, 10), layout, buffers
        )
        for name in names
    }
    plan = make_plan(config, layout, buffers)

    def store(name: str) -> CheckpointStore | None:
        return None if state is None else CheckpointStore(state, name)

    devices = {name: toy_device(name, config, plan, trainers[name], store(name)) for name in names}
    for device in devices.values():
        device.join_run("run")
    results: list[RoundResult] = []
    news: list[NodeProgress] = []
    grids: dict[str, MemoryGrid] = {}
    inner: dict[str, AnyInnerNode] = {}

    def grid_of(parent: str) -> MemoryGrid:
        """Return the children of a node, with all that is below them."""
        share = config.quorum.devices if parent in config.tree.clusters else config.quorum.edges
        grids[parent] = MemoryGrid({n: child(n) for n in config.tree.children[parent]}, share)
        return grids[parent]

    def child(name: str) -> RequestResponder:
        if name in devices:
            return RequestResponder(
                device_app(devices[name]), _context(), make_vote_handler(devices[name])
            )
        inner[name] = make_inner_node(config, name, grid_of(name), news.append, store(name))
        inner[name].join_run("run")
        return RequestResponder(edge_app(inner[name]), _context())

    grid = grid_of(CLOUD)
    base = ToyModel(layout).weights
    first = np.zeros(buffers, np.float32)
    state = ParentState.from_initial_model(plan.algorithm, base, first)
    rounds = cloud_rounds(config, plan, grid, state)
    strategy = HierarchicalStrategy(rounds, schedule(config), results.append)
    return Toy(config, plan, trainers, devices, grid, strategy, results, news, grids, inner=inner)


def toy_device(
    name: str,
    config: Config,
    plan: RunPlan,
    trainer: ToyTrainer,
    store: CheckpointStore | None = None,
) -> TrainingDevice:
    """Return a device whose trainer is a toy."""
    return TrainingDevice(name, config, plan, trainer, store)  # type: ignore[arg-type]


def cloud_rounds(
    config: Config,
    plan: RunPlan,
    grid: BaseGrid,
    state: ParentState,
    writer: ParentStateWriter | None = None,
) -> RoundRunner:
    """Return the cloud's rounds as its ServerApp makes them."""
    timeout = config.quorum.round_timeout
    weighing = SampleWeights.from_config(config, grid.names)
    return RoundRunner(
        plan, grid, state, weighing, timeout, write_state=(writer or ParentStateWriter()).write
    )


def schedule(config: Config) -> RoundRates:
    """Return the rounds' learning rates."""
    settings = config.algorithm
    assert settings.lr is not None
    return RoundRates(LearningRateSchedule(settings.schedule, settings.lr, settings.rounds))


def _context() -> Context:
    return Context(1, 0, {}, RecordDict(), {})
