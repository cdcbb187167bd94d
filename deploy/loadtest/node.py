"""The processes of a load test: a real cloud, real edges, and devices that send prepared votes.

One process serves thousands of devices on one event loop. These devices share one copy of the base,
which is updated once per round. They do not train, and torch is not imported.

    python -m hierfl.deploy.loadtest NAME FOLDER LOAD

NAME is cloud, edge-Q or devices-I; LOAD is the `LoadTestSettings` as JSON.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import lru_cache, partial
from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from hierfl.checkpoint.store import CheckpointStore
from hierfl.clients.shared_base import SharedBase
from hierfl.cloud.rates import RoundRates
from hierfl.cloud.strategy import HierarchicalStrategy
from hierfl.config import CLOUD, Config, make_config
from hierfl.config.addresses import split_address
from hierfl.config.digest import shared_config_values
from hierfl.deploy.loadtest.load import LoadTestSettings, PlannedEdgeKill, make_load_test_plan
from hierfl.deploy.loadtest.meter import MeterWriter, StepTimer, TimeMark, log_resource_usage
from hierfl.edge.main import run as run_edge
from hierfl.edge.voting import VotingRound
from hierfl.errors import HierflError, RunFailed, format_error
from hierfl.file_names import RunFiles
from hierfl.link import link_pb2 as pb
from hierfl.link.client import PlainLinkClient, serve_clients
from hierfl.link.connections import ConnectionPool
from hierfl.link.link_grid import LinkGrid
from hierfl.link.options import make_parent_options
from hierfl.link.steps import StepRound
from hierfl.numerics import signs
from hierfl.planning.ballot_sums import get_ballot_sum_factory
from hierfl.planning.plan import RunPlan, make_lr_schedule
from hierfl.process.file_limits import raise_open_file_limit
from hierfl.process.flower_log import silence_flower_log
from hierfl.process.heap import freeze_heap
from hierfl.process.ports import wait_until_listening
from hierfl.protocol.sample_weights import SampleWeights
from hierfl.protocol.vectors import hash_model
from hierfl.rounds.follower import make_base_app
from hierfl.rounds.runner import ParentStateWriter, RoundRunner
from hierfl.rounds.state import ParentState, RoundResult
from hierfl.units import format_count

NUM_PREPARED_BALLOTS = 61
"""The number of prepared votes; a device sends a different one at each step. It is prime, so that
the number of devices is rarely a multiple of it."""

EXAMPLES_PER_DEVICE = 100
"""The number of training samples that each fake device of a load test claims to have."""

CONNECT_POLL_INTERVAL_S = 0.05
"""Seconds between two checks whether an edge listens."""


def prepare_ballots(parameters: int) -> list[bytes]:
    """Return `NUM_PREPARED_BALLOTS` random bit-packed sign vectors for fake devices to send."""
    rng = np.random.default_rng(parameters)
    return [
        signs.pack(rng.standard_normal(parameters, np.float32)).tobytes()
        for _ in range(NUM_PREPARED_BALLOTS)
    ]


def serve_fake_devices(
    edges: Mapping[str, Sequence[tuple[int, str]]],
    plan: RunPlan,
    heartbeat: float,
    connections: ConnectionPool,
    on_first_edge: Callable[[], object] = lambda: None,
) -> None:
    """Run fake devices, which send prepared signs instead of training, until the run is over.

    Args:
        edges: address of an edge -> (position, name) of its devices in this process. The position
            among all devices selects the votes.
        plan: the plan of the configuration.
        heartbeat: seconds without a sign of life after which a connection to an edge is closed.
        connections: connects the devices to their edges.
        on_first_edge: called when the first edge listens.

    Raises:
        HierflError: see `PlainLinkClient.serve`.
    """
    app = make_base_app(SharedBase(plan, EXAMPLES_PER_DEVICE))
    votes = prepare_ballots(plan.algorithm.layout.d)

    @lru_cache(4 * NUM_PREPARED_BALLOTS)  # many devices send the same ballot in a step
    def ballot(round_: int, step: int, which: int) -> pb.Ballot:
        return pb.Ballot(round=round_, step=step, ballot=votes[which], loss=0.5)

    def vote(position: int, request: pb.StepRequest) -> pb.Ballot:
        return ballot(request.round, request.step, (position + request.step) % NUM_PREPARED_BALLOTS)

    device = partial(
        PlainLinkClient,
        plan=plan.digest.to_text(),
        max_frame=plan.max_frame_bytes,
        heartbeat=heartbeat,
        connect=connections,
    )
    clients = [
        device(address, name, app, partial(vote, position))
        for address, devices in edges.items()
        for position, name in devices
    ]
    freeze_heap()
    for number, address in enumerate(edges):
        # Thousands of retrying devices would slow down the start of the edge.
        wait_until_listening(*split_address(address), CONNECT_POLL_INTERVAL_S)
        if not number:
            on_first_edge()
    for _ in serve_clients(clients):
        pass


def run_load_test_cloud(
    config: Config, plan: RunPlan, state: Path, write_entry: MeterWriter
) -> None:
    """Run all rounds without evaluation; log each round, the final hash and the faults.

    Raises:
        RunFailed: if edges do not connect, or fail.
    """
    run = uuid.uuid4().hex
    last = config.algorithm.rounds
    timeout = config.quorum.round_timeout
    checkpoints = CheckpointStore(state, CLOUD, shared_config_values(config)).join_run(run)

    def on_round(result: RoundResult) -> None:
        write_entry(round=result.round, voters=result.voters)
        line = (
            f"round {result.round} of {last}, {format_count(sum(result.voters.values()), 'device')}"
        )
        end = "\r" if sys.stderr.isatty() and result.round < last else "\n"  # one line on terminals
        print(line, end=end, file=sys.stderr, flush=True)

    with LinkGrid(**make_parent_options(config, CLOUD)) as grid:
        grid.start_listening(run=run, max_frame=plan.max_frame_bytes)
        if missing := grid.wait_for_children(timeout):
            raise RunFailed(f"{missing[0]} did not connect")
        freeze_heap()
        base = np.zeros(plan.algorithm.layout.d, np.float32)
        buffers = np.zeros(0, np.float32)
        rounds = RoundRunner(
            plan,
            grid,
            ParentState.from_initial_model(plan.algorithm, base, buffers),
            SampleWeights.from_config(config, grid.names),
            timeout,
            write_state=ParentStateWriter(checkpoints, run).write,
        )
        strategy = HierarchicalStrategy(
            rounds,
            RoundRates(make_lr_schedule(config)),
            on_round,
            lambda: write_entry(base=rounds.state.round),
        )
        strategy.start()
        traffic, faults = strategy.finish()
        checkpoints.mark_finished()
        payload = traffic.devices.up.payload + traffic.devices.down.payload
        write_entry(hash=hash_model(rounds.state.base), payload=payload, faults=asdict(faults))


def run_load_test_edge(
    load: LoadTestSettings, config: Config, name: str, state: Path, write_entry: MeterWriter
) -> None:
    """Run an edge; log when all its devices are connected, and the duration of each step.

    The edge kills itself at the end of the step that `load.kill` names. A marker file keeps the
    restarted edge from doing so again.
    """
    killed = state / f"{name}.killed"

    def wait(grid: LinkGrid) -> None:
        with suppress(HierflError):  # the run has failed
            grid.wait_for_children()
            write_entry(attached=len(grid.names))

    def on_step(round_: StepRound, marks: list[TimeMark]) -> None:
        assert isinstance(round_, VotingRound)
        number = round_.journal.round
        step = len(marks) - 1
        if step == load.edge_steps:
            write_entry(round=number, marks=marks)
        if (
            load.kill == PlannedEdgeKill(name, (number - 1) * load.edge_steps + step)
            and not killed.exists()
        ):
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_grid(grid: LinkGrid) -> None:
        StepTimer(grid, on_step)
        threading.Thread(target=wait, args=(grid,), daemon=True).start()

    run_edge(config, name, state, on_grid=on_grid)


def run_load_test_devices(
    load: LoadTestSettings, config: Config, plan: RunPlan, index: int, write_entry: MeterWriter
) -> None:
    """Run the devices whose position modulo the number of their processes is `index`."""
    tree = config.tree
    addresses = {edge.name: edge.address for edge in config.edges}
    devices_by_address: dict[str, list[tuple[int, str]]] = {
        address: [] for address in addresses.values()
    }
    for position, name in [*enumerate(tree.devices)][index :: load.processes]:
        devices_by_address[addresses[tree.parent_of(name)]].append((position, name))
    connections = ConnectionPool(
        load.hosts is not None, get_ballot_sum_factory(config, plan.algorithm)
    )
    serve_fake_devices(
        devices_by_address,
        plan,
        config.quorum.heartbeat,
        connections,
        lambda: write_entry(began=True),
    )


def main(name: str, folder_path: str, parameters: str) -> int:
    """Run one process of a load test, given its name, folder and JSON settings; return its code."""
    load = TypeAdapter(LoadTestSettings).validate_json(parameters)
    folder = Path(folder_path)
    raise_open_file_limit()
    silence_flower_log()
    try:
        with log_resource_usage(folder / "meters" / f"{name}.jsonl") as write_entry:
            config = make_config(json.loads((folder / "config.json").read_bytes()))
            plan = make_load_test_plan(config, load.parameters)
            state = folder / RunFiles.CHECKPOINTS
            role, _, index = name.partition("-")
            if role == "cloud":
                run_load_test_cloud(config, plan, state, write_entry)
            elif role == "edge":
                run_load_test_edge(load, config, name, state, write_entry)
            else:
                run_load_test_devices(load, config, plan, int(index), write_entry)
    except HierflError as error:
        print(format_error(error), file=sys.stderr, flush=True)
        return error.exit_code
    return 0
