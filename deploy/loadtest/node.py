"""The processes of a load test: a real cloud, real edges, and devices that send prepared votes.

One process serves thousands of devices on one event loop. They share one copy of the base, which is
updated once per round. They do not train, and torch is not imported.

    python -m hierfl.deploy.loadtest NAME FOLDER LOAD

NAME is cloud, edge-Q or devices-I; LOAD is the `Load` as JSON.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import lru_cache, partial
from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from hierfl.clients.shared import SharedBase
from hierfl.cloud.strategy import HierStrategy
from hierfl.config import CLOUD, Config, make_config
from hierfl.config.addresses import split
from hierfl.config.digest import agreed
from hierfl.deploy.loadtest.load import Kill, Load, plan_of
from hierfl.deploy.loadtest.meter import Mark, StepClock, Write, meter
from hierfl.edge.main import run as run_edge
from hierfl.edge.voting import Voting
from hierfl.errors import HierflError, RunFailed, render
from hierfl.link import link_pb2 as pb
from hierfl.link.client import LinkClient, served
from hierfl.link.line import Line
from hierfl.link.link_grid import LinkGrid
from hierfl.link.parent_options import parent_options
from hierfl.link.steps import StepRound
from hierfl.numerics import signs
from hierfl.planning.plan import Plan, schedule_of
from hierfl.planning.sums import total_of
from hierfl.process.log_throttle import quiet_flower
from hierfl.process.resources import freeze_heap, raise_limit
from hierfl.protocol.checkpoint_files import CheckpointStore
from hierfl.protocol.vectors import model_hash
from hierfl.protocol.weighing import Weighing
from hierfl.rounds.follow import base_app
from hierfl.rounds.rounds import Rounds, StateWriter
from hierfl.rounds.state import ParentState, RoundResult
from hierfl.units import plural

BALLOTS = 61
"""The number of prepared votes; a device sends a different one at each step. It is prime, so that
the number of devices is rarely a multiple of it."""

EXAMPLES = 100
"""The number of samples that each device reports."""

LOOK_S = 0.05
"""Seconds between two checks whether an edge listens."""


def prepared(parameters: int) -> list[bytes]:
    """Return `BALLOTS` random votes."""
    draw = np.random.default_rng(parameters)
    return [
        signs.pack(draw.standard_normal(parameters, np.float32)).tobytes() for _ in range(BALLOTS)
    ]


def serve(
    edges: Mapping[str, Sequence[tuple[int, str]]],
    plan: Plan,
    heartbeat: float,
    line: Line,
    began: Callable[[], object] = lambda: None,
) -> None:
    """Run this process's devices until the run is over.

    Args:
        edges: address of an edge -> (position, name) of its devices in this process. The position
            among all devices selects the votes.
        plan: the plan of the configuration.
        heartbeat: seconds without a sign of life after which a connection to an edge is closed.
        line: connects the devices to their edges.
        began: called when the first edge listens.

    Raises:
        HierflError: see `LinkClient.serve`.
    """
    app, votes = base_app(SharedBase(plan, EXAMPLES)), prepared(plan.algorithm.layout.d)

    @lru_cache(4 * BALLOTS)  # many devices send the same one
    def ballot(round_: int, step: int, which: int) -> pb.Ballot:
        return pb.Ballot(round=round_, step=step, ballot=votes[which], loss=0.5)

    def vote(position: int, request: pb.StepRequest) -> pb.Ballot:
        return ballot(request.round, request.step, (position + request.step) % BALLOTS)

    device = partial(
        LinkClient,
        plan=plan.digest.to_text(),
        max_frame=plan.frame_limit,
        heartbeat=heartbeat,
        connect=line,
    )
    clients = [
        device(address, name, app, partial(vote, position))
        for address, devices in edges.items()
        for position, name in devices
    ]
    freeze_heap()
    for number, address in enumerate(edges):
        _wait_until_listening(address)
        if not number:
            began()
    for _ in served(clients):
        pass


def _wait_until_listening(address: str) -> None:
    """Wait for an edge: thousands of devices that try would slow down its start."""
    while True:
        with suppress(OSError), socket.create_connection(split(address)):
            return
        time.sleep(LOOK_S)


def run_cloud(config: Config, plan: Plan, state: Path, note: Write) -> None:
    """Run all rounds, without evaluation; record each of them, the final hash and the faults.

    Raises:
        RunFailed: if edges do not connect, or fail.
    """
    run, last, timeout = uuid.uuid4().hex, config.algorithm.rounds, config.quorum.round_timeout
    checkpoints = CheckpointStore(state, CLOUD, agreed(config)).join(run)

    def on_round(result: RoundResult) -> None:
        note(round=result.round, voters=result.voters)
        line = f"round {result.round} of {last}, {plural(sum(result.voters.values()), 'device')}"
        end = "\r" if sys.stderr.isatty() and result.round < last else "\n"  # one line on terminals
        print(line, end=end, file=sys.stderr, flush=True)

    with LinkGrid(**parent_options(config, CLOUD)) as grid:
        grid.open(run=run, max_frame=plan.frame_limit)
        if missing := grid.wait_for_children(timeout):
            raise RunFailed(f"{missing[0]} did not connect")
        freeze_heap()
        base, buffers = np.zeros(plan.algorithm.layout.d, np.float32), np.zeros(0, np.float32)
        rounds = Rounds(
            plan,
            grid,
            ParentState.first(plan.algorithm, base, buffers),
            Weighing.of_parent(config, grid.names),
            timeout,
            write_state=StateWriter(checkpoints, run).write,
        )
        strategy = HierStrategy(
            rounds, schedule_of(config), on_round, lambda: note(base=rounds.state.round)
        )
        strategy.start(grid, timeout=timeout)
        traffic, faults = strategy.finish()
        checkpoints.finish()
        payload = traffic.devices.up.payload + traffic.devices.down.payload
        note(hash=model_hash(rounds.state.base), payload=payload, faults=asdict(faults))


def run_watched_edge(load: Load, config: Config, name: str, state: Path, note: Write) -> None:
    """Run an edge; log when all its devices are connected, and the duration of each step.

    At the end of the step that `load.kill` names, it kills itself, the first time.
    """
    killed = state / f"{name}.killed"

    def wait(grid: LinkGrid) -> None:
        with suppress(HierflError):  # the run has failed
            grid.wait_for_children()
            note(attached=len(grid.names))

    def on_step(round_: StepRound, marks: list[Mark]) -> None:
        assert isinstance(round_, Voting)
        number, step = round_.journal.round, len(marks) - 1
        if step == load.edge_steps:
            note(round=number, marks=marks)
        if load.kill == Kill(name, (number - 1) * load.edge_steps + step) and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_grid(grid: LinkGrid) -> None:
        StepClock(grid, on_step)
        threading.Thread(target=wait, args=(grid,), daemon=True).start()

    run_edge(config, name, state, on_grid=on_grid)


def run_devices(load: Load, config: Config, plan: Plan, index: int, note: Write) -> None:
    """Run the devices whose position modulo the number of their processes is `index`."""
    tree = config.tree
    addresses = {edge.name: edge.address for edge in config.edges}
    mine: dict[str, list[tuple[int, str]]] = {address: [] for address in addresses.values()}
    for position, name in [*enumerate(tree.devices)][index :: load.processes]:
        mine[addresses[tree.parent_of(name)]].append((position, name))
    line = Line(load.hosts is not None, total_of(config, plan.algorithm))
    serve(mine, plan, config.quorum.heartbeat, line, lambda: note(began=True))


def main(name: str, where: str, parameters: str) -> int:
    """Run one process; return its exit code."""
    load, folder = TypeAdapter(Load).validate_json(parameters), Path(where)
    raise_limit()
    quiet_flower()
    try:
        with meter(folder / "meters" / f"{name}.jsonl") as note:
            config = make_config(json.loads((folder / "config.json").read_bytes()))
            plan, state = plan_of(config, load.parameters), folder / "checkpoints"
            role, _, index = name.partition("-")
            if role == "cloud":
                run_cloud(config, plan, state, note)
            elif role == "edge":
                run_watched_edge(load, config, name, state, note)
            else:
                run_devices(load, config, plan, int(index), note)
    except HierflError as failed:
        print(render(failed), file=sys.stderr, flush=True)
        return failed.exit_code
    return 0
