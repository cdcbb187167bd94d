"""The processes of a load test: a real cloud, real edges, and devices that send prepared votes.

One process serves thousands of devices on one event loop. They share one copy of the base, which is
updated once per round. They do not train, and torch is not imported.

    python -m hierfl.deploy.loadtest ROLE NAME FOLDER PARAMETERS NUMBER

NUMBER is, for an edge, the step at whose end it kills itself (0: never); for a process of devices,
the number of such processes; for the cloud, 0. The devices of a process have the role `devices` if
each has a connection of its own, and `hosts` if they share one.
"""

from __future__ import annotations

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

from hierfl.algorithms.schedule import Schedule
from hierfl.clients.shared import SharedBase
from hierfl.cloud.strategy import HierStrategy
from hierfl.config import CLOUD, Config
from hierfl.config.addresses import split
from hierfl.config.digest import agreed
from hierfl.deploy.loadtest.load import plan_of, read_config
from hierfl.deploy.loadtest.meter import Meter, StepClock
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
from hierfl.planning.plan import Plan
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
    parameters = plan.algorithm.layout.d
    app, votes = base_app(SharedBase(plan, EXAMPLES)), prepared(parameters)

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


def run_cloud(config: Config, plan: Plan, state: Path, meter: Meter) -> None:
    """Run all rounds, without evaluation; record each of them, the final hash and the faults.

    Raises:
        RunFailed: if edges do not connect, or fail.
    """
    run, settings, timeout = uuid.uuid4().hex, config.algorithm, config.quorum.round_timeout
    checkpoints = CheckpointStore(state, CLOUD, agreed(config)).join(run)
    with LinkGrid(**parent_options(config, CLOUD)) as grid:
        grid.open(run=run, max_frame=plan.frame_limit)
        if missing := grid.wait_for_children(timeout):
            raise RunFailed(f"{missing[0]} did not connect")
        freeze_heap()
        layout = plan.algorithm.layout
        base, buffers = np.zeros(layout.d, np.float32), np.zeros(0, np.float32)
        assert settings.lr is not None, "the configuration is resolved"
        rounds = Rounds(
            plan,
            grid,
            ParentState.first(plan.algorithm, base, buffers),
            Weighing.of_parent(config, grid.names),
            timeout,
            write_state=StateWriter(checkpoints, run).write,
        )
        schedule = Schedule(settings.schedule, settings.lr, settings.rounds)

        def on_round(result: RoundResult) -> None:
            meter.note(round=result.round, voters=result.voters)
            _say(result.round, settings.rounds, result.voters)

        strategy = HierStrategy(
            rounds, schedule, on_round, lambda: meter.note(base=rounds.state.round)
        )
        strategy.start(grid, timeout=timeout)
        traffic, faults = strategy.finish()
        checkpoints.finish()
        meter.note(
            hash=model_hash(rounds.state.base),
            payload=traffic.devices.up.payload + traffic.devices.down.payload,
            faults=asdict(faults),
        )


def _say(round_: int, rounds: int, voters: Mapping[str, int]) -> None:
    """Print the progress to standard error; a terminal shows it in one line."""
    end = "\r" if sys.stderr.isatty() and round_ < rounds else "\n"
    line = f"round {round_} of {rounds}, {plural(sum(voters.values()), 'device')}"
    print(line, end=end, file=sys.stderr, flush=True)


def run_watched_edge(config: Config, name: str, folder: Path, meter: Meter, kill: int) -> None:
    """Run an edge; log when all its devices are connected, and the duration of each step.

    Args:
        config: the configuration.
        name: the edge's name.
        folder: the folder of the load test.
        meter: the log.
        kill: the step at whose end the edge kills itself, the first time; 0: never.
    """
    steps, killed = config.algorithm.edge_steps, folder / "checkpoints" / f"{name}.killed"

    def wait(grid: LinkGrid) -> None:
        with suppress(HierflError):  # the run has failed
            grid.wait_for_children()
            meter.note(attached=len(grid.names))

    def on_grid(grid: LinkGrid) -> None:
        clock = StepClock(grid, lambda round_, step: on_step(clock, round_, step))
        threading.Thread(target=wait, args=(grid,), daemon=True).start()

    def on_step(clock: StepClock, round_: StepRound, step: int) -> None:
        assert isinstance(round_, Voting)
        number = round_.journal.round
        if step == steps:
            meter.note(round=number, marks=clock.marks)
        if (number - 1) * steps + step == kill and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    run_edge(config, name, folder / "checkpoints", on_grid=on_grid)


def run_devices(
    config: Config, plan: Plan, index: int, processes: int, line: Line, meter: Meter
) -> None:
    """Run the devices whose position modulo `processes` is `index`."""
    names = config.tree.devices
    positions = {name: i for i, name in enumerate(names)}
    mine = {
        edge.address: [
            (positions[name], name) for name in edge.devices if positions[name] % processes == index
        ]
        for edge in config.edges
    }
    heartbeat = config.quorum.heartbeat
    serve(mine, plan, heartbeat, line, lambda: meter.note(began=True))


def main(arguments: Sequence[str]) -> int:
    """Run one process; return its exit code."""
    try:
        _run(*arguments)
    except HierflError as failed:
        print(render(failed), file=sys.stderr, flush=True)
        return failed.exit_code
    return 0


def _run(role: str, name: str, where: str, parameters: str, told: str) -> None:
    folder = Path(where)
    raise_limit()
    quiet_flower()
    with Meter(folder / "meters" / f"{name}.jsonl") as meter:
        config = read_config(folder / "config.json")
        plan = plan_of(config, int(parameters))
        match role:
            case "cloud":
                run_cloud(config, plan, folder / "checkpoints", meter)
            case "edge":
                run_watched_edge(config, name, folder, meter, int(told))
            case _:
                line = Line(role == "hosts", total_of(config, plan.algorithm))
                index = int(name.rpartition("-")[2])
                run_devices(config, plan, index, int(told), line, meter)
