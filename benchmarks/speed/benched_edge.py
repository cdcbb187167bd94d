"""An edge with real links and decisions, whose devices do not train."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from hierfl.algorithms.schedule import encode_learning_rate
from hierfl.config import load_config
from hierfl.deploy.loadtest.load import make_load_test_plan
from hierfl.deploy.loadtest.meter import StepTimer
from hierfl.deploy.loadtest.node import serve_fake_devices
from hierfl.edge.cluster import EdgeCluster
from hierfl.link.channel_options import HEARTBEAT_S
from hierfl.link.connections import ConnectionPool
from hierfl.link.link_grid import LinkGrid
from hierfl.link.loop import LinkLoop
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import resolve_config
from hierfl.process.heap import keep_freed_memory
from hierfl.protocol.messages import Base

PARAMETERS = 100_000
SIZE = PARAMETERS // 8


class BenchedEdge:
    """A cluster of devices in separate processes, which answer immediately.

    Args:
        loop: the process's event loop for links.
        devices: the number of devices.
        processes: the number of their processes.
        steps: the steps of a round.
        module: a module that calls `answer` when run as `devices ADDRESS NAME...`.
    """

    def __init__(
        self, loop: LinkLoop, devices: int, processes: int, steps: int, module: str
    ) -> None:
        names = [f"device-{i}" for i in range(devices)]
        self._grid = LinkGrid("127.0.0.1:0", names, quorum=1.0, loop=loop)
        self._clock = StepTimer(self._grid)
        address = self._grid.open()
        self._processes = [
            start(module, "devices", address, *names[i::processes]) for i in range(processes)
        ]
        if missing := self._grid.wait_for_children(120):
            raise SystemExit(f"{len(missing)} devices did not attach")
        sets = [
            "algorithm.name=hier-signsgd",
            f"algorithm.edge_steps={steps}",
            "algorithm.rounds=1000",
        ]
        settings = resolve_config(load_config(None, sets))
        self._cluster = EdgeCluster("east", self._grid, settings, _ignore)
        self._round = 0
        keep_freed_memory()  # as an edge does

    def round(self) -> tuple[list[float], float]:
        """Run a round.

        Returns:
            The seconds of each step except the first, and their total CPU time in seconds.
        """
        self._round += 1
        layout = Layout(("w",), ((PARAMETERS,),))
        whole = bytes(4 * PARAMETERS) if self._round == 1 else b""
        change = b"" if whole else bytes(SIZE + 4)
        shape = layout.to_json() if whole else ""
        base = Base(encode_learning_rate(np.float32(0.001)), change, whole, shape)
        self._cluster.apply_base(self._round, base)
        self._cluster.run_round(self._round, b"")
        marks = self._clock.marks[1:]
        seconds = [b - a for (a, _), (b, _) in pairwise(marks)]
        return seconds, marks[-1][1] - marks[0][1]

    def close(self) -> None:
        """End the run."""
        self._grid.close()
        for process in self._processes:
            process.wait(60)


def _ignore(progress: object) -> None:
    """Ignore the progress."""


def answer(address: str, names: Sequence[str]) -> None:
    """Run devices of an edge, which answer with prepared votes."""
    devices = [(int(name.rpartition("-")[2]), name) for name in names]
    plan = make_load_test_plan(
        resolve_config(load_config(None, ["algorithm.name=hier-signsgd"])), PARAMETERS
    )
    serve_fake_devices(
        {address: devices}, plan, HEARTBEAT_S, ConnectionPool(shared=len(devices) > 1)
    )


def start(module: str, *arguments: str) -> subprocess.Popen[bytes]:
    """Start a process that runs a module."""
    return subprocess.Popen([sys.executable, "-m", module, *arguments])
