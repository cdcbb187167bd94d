"""Runs a whole federation without links; the results are bit-identical."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp

from hierfl.clients.device import Device
from hierfl.clients.device import client_app as device_app
from hierfl.clients.main import keep_model, start_from_last
from hierfl.clients.masked import vote_of
from hierfl.cloud.initial_state import InitialState
from hierfl.cloud.training import server_app
from hierfl.cloud.views.base import EdgeProgress, View
from hierfl.config import CLOUD, Config
from hierfl.config.own_code import references
from hierfl.deploy.launcher.simulation import SimulatedGrid, Simulation
from hierfl.deploy.launcher.workers import Relay, in_workers
from hierfl.edge.inner_node import InnerNode, make_inner_node
from hierfl.edge.inner_node import client_app as edge_app
from hierfl.learning.loaded import Loaded, load_all, load_usable, remarks_on, share_out
from hierfl.learning.processor import gpus
from hierfl.learning.setup import evaluation_samples, first_model, make_trainer
from hierfl.link.base_grid import RUN_ID, BaseGrid
from hierfl.link.client import Responder
from hierfl.link.memory_grid import MemoryGrid
from hierfl.planning.plan import check_runtime, make_plan
from hierfl.process.resources import core_count
from hierfl.protocol.checkpoint_files import CheckpointStore
from hierfl.protocol.facts import Facts
from hierfl.protocol.progress import NodeProgress
from hierfl.runs.repeated import facts_before
from hierfl.runs.step_record import IN_MEMORY, RoundRecord, StepRecord

log = logging.getLogger(__name__)

GridOf = Callable[[str, Mapping[str, Responder]], BaseGrid]
"""Makes a node's grid of its name and its children."""

Recorder = Callable[[str, RoundRecord], None]
"""Is called with an edge's name and what a round of its steps was made of."""


def run_memory(config: Config, out: Path, view: View) -> None:
    """Run all nodes of a resolved configuration in this process and, if it can, `in_workers`.

    Raises:
        HierflError: for any expected error.
    """
    check_runtime(config)
    if config.repeat is not None and config.data.is_own:
        config, held, facts = load_usable(config, facts_before(config, out))
    else:
        held, facts = load_all(config)
    for remark in remarks_on(held) if config.data.is_own else ():
        log.warning("%s", remark)
    cores, relay = usable_cores(config, held), Relay(view)
    with ExitStack() as stack:
        state = None
        if config.personal:  # only devices have whole models, and the best one in a checkpoint
            state = Path(stack.enter_context(TemporaryDirectory(dir=out)))

        def grid_of(parent: str, children: Mapping[str, Responder]) -> BaseGrid:
            quorum, number = config.quorum_of(parent), min(cores, len(children))
            if parent != CLOUD or number < 2:
                return MemoryGrid(children, quorum)
            return stack.enter_context(in_workers(children, quorum, number, relay))

        run_loaded(config, out, relay, held, facts, grid_of, _recorder(config, out), state)


def _recorder(config: Config, out: Path) -> Recorder:
    """Return what records the steps of a run, if its time decides who takes which."""
    if not (config.is_simulated or config.algorithm.round_time):
        return lambda edge, made: None
    records = {edge: StepRecord(out, edge) for edge in config.tree.clusters}
    return lambda edge, made: records[edge].write(IN_MEMORY, made)


def usable_cores(config: Config, held: Mapping[str, Loaded]) -> int:
    """Return how many cores a run can use with forked processes.

    It is 1 if a task, a model or a data set of the user's is called in the steps: what it writes
    to a file or keeps for the program's end would stay in the forked process, as would personal
    parameters. It is 1 also on a machine with a GPU, since PyTorch has threads there that a forked
    process lacks, and on other systems than Linux.
    """
    samples = [half for loaded in held.values() for half in (loaded.train, loaded.test) if half]
    is_own = any(key in ("task", "model") for _, key in references(config))
    if sys.platform != "linux" or gpus() or config.personal or is_own:
        return 1
    if any(half.reads for half in samples):
        return 1
    return core_count()


def run_loaded(
    config: Config,
    out: Path,
    view: View,
    held: Mapping[str, Loaded],
    facts: Facts,
    grid_of: GridOf,
    record: Recorder,
    state: Path | None = None,
) -> None:
    """Run all nodes in this process, with data that are loaded; see `run_memory`.

    Args:
        config: the configuration.
        out: the run folder.
        view: receives the events of the run.
        held: the data of the cloud and of each device that takes part.
        facts: of all nodes' data together.
        grid_of: makes the grid of the cloud and of each edge and region, unless the run is
            simulated.
        record: is called after each round of an edge.
        state: a folder for checkpoints, if devices keep their models in the run folder.
    """
    data = held[CLOUD]
    model, test = first_model(config, data, facts), evaluation_samples(config, data, facts)
    plan = make_plan(config, model.layout, model.buffer_layout.d)
    shares = None if config.data.is_own else share_out(config, data)
    trainers = {
        name: make_trainer(config, name, held[name], facts, shares)
        for name in config.tree.devices
        if name in held
    }

    models, followers = out / "checkpoints", dict[str, Device | InnerNode]()
    simulation = Simulation(config, model.layout.d) if config.is_simulated else None
    if simulation is not None:
        grid_of = partial(SimulatedGrid, simulation)

    def grid(parent: str) -> BaseGrid:
        """Return the children of a node, with all that is below them."""
        return grid_of(parent, {name: child(name) for name in config.tree.children[parent]})

    def child(name: str) -> Responder:
        if name in trainers:
            store = None if state is None else CheckpointStore(state, name)
            if store is not None and config.repeat is not None:
                start_from_last(config, trainers[name], name, models)
            followers[name] = device = Device(name, config, plan, trainers[name], store)
            device.join("memory")
            if simulation is not None:
                simulation.watch(name, device)
            return Responder(device_app(device), _context(), vote_of(device))

        if config.tree.roles[name] == "device":  # it never joined the run that is replayed
            return Responder(ClientApp(), _context())

        def tell(news: NodeProgress) -> None:
            view.handle(EdgeProgress(name, news))

        def write(run: str, made: RoundRecord) -> None:
            record(name, made)

        executor = simulation.workers[name] if simulation else None
        node = make_inner_node(config, name, grid(name), tell, record=write, executor=executor)
        followers[name] = node
        return Responder(edge_app(node), _context())

    app = server_app(config, InitialState(data.task, model, plan, test), out, view)
    edges = grid(CLOUD)
    app(edges, _context())

    def keep(parent: str, best: int) -> None:
        """Let the devices below a node keep the base of one of its rounds."""
        for name in followers.keys() & config.tree.children[parent]:
            if isinstance(node := followers[name], Device):
                keep_model(node, trainers[name], models / f"{name}.model", best)
            else:
                keep(name, node.keep(best))

    if state is not None:
        keep(CLOUD, edges.best)


def _context() -> Context:
    return Context(RUN_ID, 0, {}, RecordDict(), {})
