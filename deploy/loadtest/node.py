"""One process of a load test.

    python -m hierfl.deploy.loadtest ROLE NAME FOLDER PARAMETERS NUMBER

NUMBER is, for an edge, the step at whose end it kills itself (0: never); for a process of devices,
the number of such processes; for the cloud, 0. The devices of a process have the role `devices` if
each has a connection of its own, and `hosts` if they share one.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hierfl.config import Config
from hierfl.deploy.loadtest import cloud, devices
from hierfl.deploy.loadtest.load import plan_of, read_config
from hierfl.deploy.loadtest.meter import Meter, StepClock
from hierfl.edge.main import run as run_edge
from hierfl.edge.voting import Voting
from hierfl.errors import HierflError, render
from hierfl.link.line import Line
from hierfl.link.link_grid import LinkGrid
from hierfl.link.steps import StepRound
from hierfl.planning.plan import Plan
from hierfl.planning.sums import total_of
from hierfl.process.log_throttle import quiet_flower
from hierfl.process.resources import raise_limit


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
    devices.serve(mine, plan, heartbeat, line, lambda: meter.note(began=True))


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
                cloud.run(config, plan, folder / "checkpoints", meter)
            case "edge":
                run_watched_edge(config, name, folder, meter, int(told))
            case _:
                line = Line(role == "hosts", total_of(config, plan.algorithm))
                index = int(name.rpartition("-")[2])
                run_devices(config, plan, index, int(told), line, meter)
