"""Finds the processes of a run, and reads their memory and open files from /proc."""

from __future__ import annotations

import os
import signal
import statistics
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import psutil

SETTLED_S = 60.0
"""The age in seconds from which a process's memory should be constant."""


class Node(NamedTuple):
    """One process of a node; a restarted node has a new one."""

    role: str
    name: str
    pid: int


def living(out: Path) -> list[Node]:
    """Return the processes of the run in `out`, found by their command lines."""
    config = str(out / "config.yaml")
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):  # the process has ended
                words = (entry / "cmdline").read_bytes().decode().strip("\0").split(" ")
                match words:
                    case ["hierfl", role, file, "--name", name, *_] if file == config:
                        found.append(Node(role, name, int(entry.name)))
    return found


def find_process(node: Node) -> psutil.Process | None:
    """Return a node's process, whose signals cannot reach a later one; None if it has ended."""
    try:
        return psutil.Process(node.pid)
    except psutil.NoSuchProcess:
        return None


def send(process: psutil.Process, number: signal.Signals) -> bool:
    """Send a signal; return whether the process still exists."""
    try:
        process.send_signal(number)
    except psutil.NoSuchProcess:
        return False
    return True


class Sample(NamedTuple):
    """A process's age in seconds, resident memory in MB, and number of open files."""

    age: float
    memory: float
    files: int


def sample(node: Node) -> Sample | None:
    """Return the current sample of a process; None if it has ended."""
    place = Path(f"/proc/{node.pid}")
    try:
        stat = (place / "stat").read_text()
        status = (place / "status").read_text()
        files = len(list((place / "fd").iterdir()))
    except OSError:
        return None
    started = int(stat.rpartition(")")[2].split()[19]) / os.sysconf("SC_CLK_TCK")
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - started
    memory = next((line for line in status.splitlines() if line.startswith("VmRSS:")), None)
    return Sample(age, int(memory.split()[1]) / 1024, files) if memory else None


@dataclass
class Life:
    """The samples of a process.

    Attributes:
        calms: the samples of each calm phase, by its number.
    """

    calms: dict[int, list[Sample]] = field(default_factory=dict)

    def add(self, calm: int, what: Sample) -> None:
        """Add a sample."""
        self.calms.setdefault(calm, []).append(what)

    def memory(self) -> list[float]:
        """Return the memory in MB in each calm phase after the process's first minute."""
        return [
            statistics.median(what.memory for what in samples)
            for samples in self.calms.values()
            if samples[0].age >= SETTLED_S
        ]

    def files(self) -> list[int]:
        """Return the number of permanently open files in each calm phase."""
        return [min(what.files for what in samples) for samples in self.calms.values()]
