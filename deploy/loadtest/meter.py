"""Logs the resource usage of a process of the load test, as JSON lines in a file of its own."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from hierfl.link.base_grid import StepRun
from hierfl.link.link_grid import LinkGrid
from hierfl.link.steps import StepRound
from hierfl.process.periodic import Periodic

EVERY_S, PSS_EVERY = 0.5, 10
"""Seconds between two samples; every `PSS_EVERY`-th sample has the proportional set size."""

Mark = tuple[float, float]
"""The monotonic clock, which all processes of a machine share, and the processor time of this
process, both in seconds."""

Write = Callable[..., None]
"""Appends an entry to a meter's log: its keywords, and the current time."""


def now() -> Mark:
    """Return the current mark."""
    return time.monotonic(), time.process_time()


def resident() -> int:
    """Return the resident set size of this process, bytes."""
    pages = int(Path("/proc/self/statm").read_text(encoding="utf-8").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def proportional(process: int | str = "self") -> int:
    """Return a process's proportional set size, in bytes: a page of n processes counts 1/n."""
    lines = Path(f"/proc/{process}/smaps_rollup").read_text(encoding="utf-8").splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("Pss:"))


@contextmanager
def meter(file: Path) -> Iterator[Write]:
    """Log this process's processor time, memory and descriptors; yield what logs other entries."""
    samples = count()

    def note(**facts: object) -> None:
        log.write(json.dumps({"at": time.monotonic(), **facts}) + "\n")

    def sample() -> None:
        share = {} if next(samples) % PSS_EVERY else {"pss": proportional()}  # slow to compute
        descriptors = len(os.listdir("/proc/self/fd"))
        note(cpu=time.process_time(), rss=resident(), open=descriptors, **share)

    with file.open("a", encoding="utf-8", buffering=1) as log:
        sample()
        try:
            with Periodic(sample, EVERY_S, "meter"):
                yield note
        finally:
            sample()


class StepClock:
    """Records when each step of a grid starts and ends.

    Args:
        grid: the grid; its method `steps` is wrapped.
        on_step: called in the event loop at the end of each step, with the marks so far.

    Attributes:
        marks: the start of the last round, and the end of each of its steps.
    """

    def __init__(
        self, grid: LinkGrid, on_step: Callable[[StepRound, list[Mark]], None] = lambda *_: None
    ) -> None:
        self.marks: list[Mark] = []
        self._steps = grid.steps
        self._on_step = on_step
        grid.steps = self.steps  # type: ignore[method-assign]

    def steps(self, round_: StepRound, timeout: float) -> StepRun:
        """Run a round's steps, and note when each ends."""
        self.marks, close = [now()], round_.close

        def timed_close() -> bool:
            more = close()
            self.marks.append(now())
            self._on_step(round_, self.marks)
            if not more:
                del round_.close  # a cycle, which would keep the round's decisions in memory
            return more

        round_.close = timed_close  # type: ignore[method-assign]
        return self._steps(round_, timeout)
