"""Draws random faults from a seed, and applies them to the processes and connections of a run."""

from __future__ import annotations

import asyncio
import signal
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil

from benchmarks.common.run_nodes import find_process, living, send
from benchmarks.common.wires import Wire

KINDS = {"kill": 0.12, "restart": 0.08, "stop": 0.4, "disconnect": 0.4}
"""The probabilities of the faults. kill: SIGKILL; restart: SIGTERM; stop: SIGSTOP, and SIGCONT some
time later; disconnect: all connections of the node break."""

FAILOVER_AFTER_S = 2.0
HEARTBEAT_S = 2.0
LOSS_S = 3 * (FAILOVER_AFTER_S + HEARTBEAT_S)
"""With `--failover`, an edge is also lost: stopped for so long that its devices move."""

GAPS_S = (0.5, 4.0)
STOPS_S = (1.0, 4.0)
END_S = 15.0
"""The time limit for a node to end after SIGTERM, in seconds."""


class Fault(NamedTuple):
    """A fault, `gap` seconds after the previous one; `lasts` is the duration of a stop."""

    gap: float
    kind: str
    node: str
    lasts: float


def schedule(seed: int, nodes: Sequence[str]) -> Iterator[Fault]:
    """Yield random faults without end; they are determined by the seed and the nodes."""
    generator = np.random.default_rng(seed)
    while True:
        yield Fault(
            gap=generator.uniform(*GAPS_S),
            kind=str(generator.choice(list(KINDS), p=list(KINDS.values()))),
            node=str(generator.choice(nodes)),
            lasts=generator.uniform(*STOPS_S),
        )


def add_lost_edges(faults: Iterator[Fault], edges: Sequence[str], every: int) -> Iterator[Fault]:
    """Yield the faults, with the loss of an edge as the first of each `every`; edges take turns."""
    for edge in cycle(edges):
        yield Fault(0.0, "lose", edge, LOSS_S)
        yield from islice(faults, every - 1)


@dataclass
class FaultInjector:
    """Applies faults to a run, and counts them.

    Attributes:
        out: the run folder.
        wires: the proxy of each child's connection.
        parents: the parent of each child.
        struck: the number of effective faults of each kind.
        missed: the number of faults at nodes that were not running.
        unresponsive: the nodes that did not end after SIGTERM.
    """

    out: Path
    wires: Mapping[str, Wire]
    parents: Mapping[str, str]
    struck: Counter[str] = field(default_factory=Counter)
    missed: int = 0
    unresponsive: list[str] = field(default_factory=list)

    async def do(self, fault: Fault) -> None:
        """Apply a fault, and wait until it is over."""
        if fault.kind == "disconnect":
            ends = {fault.node} | {c for c, p in self.parents.items() if p == fault.node}
            self._count(fault, any([self.wires[end].cut() for end in ends & self.wires.keys()]))
            return
        node = next((node for node in living(self.out) if node.name == fault.node), None)
        if node is None:
            self._count(fault, False)
            return
        process = find_process(node)
        self._count(fault, process is not None and await self._signal(fault, process))

    async def _signal(self, fault: Fault, process: psutil.Process) -> bool:
        match fault.kind:
            case "kill":
                return send(process, signal.SIGKILL)
            case "restart":
                struck = send(process, signal.SIGTERM)
                if not await ends(process, END_S):
                    self.unresponsive.append(fault.node)
                return struck
            case _:
                try:
                    struck = send(process, signal.SIGSTOP)
                    await ends(process, fault.lasts)
                    return struck
                finally:
                    send(process, signal.SIGCONT)

    def _count(self, fault: Fault, struck: bool) -> None:
        if struck:
            self.struck[fault.kind] += 1
        else:
            self.missed += 1


async def ends(process: psutil.Process, limit: float) -> bool:
    """Wait up to `limit` seconds for the end of a process."""
    deadline = time.monotonic() + limit
    with suppress(psutil.NoSuchProcess):
        while process.status() != psutil.STATUS_ZOMBIE:
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(0.02)
    return True
