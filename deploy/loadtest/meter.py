"""Logs the resource usage of a process of the load test, as JSON lines in a file of its own."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import psutil

from hierfl.link.base_grid import StepEventIterator
from hierfl.link.link_grid import LinkGrid
from hierfl.link.steps import StepRound
from hierfl.process.periodic import PeriodicThread

SAMPLE_INTERVAL_S = 0.5
"""Seconds between two samples of the resource usage."""
SAMPLES_PER_PSS = 10
"""Of so many samples, only one has the proportional set size, which is slow to compute."""

TimeMark = tuple[float, float]
"""The monotonic clock, which all processes of a machine share, and the CPU time of this
process, both in seconds."""

MeterWriter = Callable[..., None]
"""Appends an entry to a meter's log: its keywords, and the current time."""


def take_time_mark() -> TimeMark:
    """Return the monotonic clock and the CPU time of this process, both in seconds."""
    return time.monotonic(), time.process_time()


def read_rss_bytes() -> int:
    """Return the resident set size of this process, bytes."""
    return psutil.Process().memory_info().rss


def read_pss_bytes(process: int | str = "self") -> int:
    """Return a process's proportional set size in bytes: a page shared by n processes counts 1/n.

    Args:
        process: a process id, or "self".

    Raises:
        OSError: if the process has ended or may not be inspected, or the system is not Linux.
    """
    try:
        memory = psutil.Process(None if process == "self" else int(process)).memory_full_info()
        return int(memory._asdict()["pss"])
    except psutil.NoSuchProcess as error:
        raise FileNotFoundError(str(error)) from error
    except psutil.AccessDenied as error:
        raise PermissionError(str(error)) from error
    except KeyError:
        raise OSError("only Linux reports the proportional set size") from None


@contextmanager
def log_resource_usage(file: Path) -> Iterator[MeterWriter]:
    """Periodically append this process's CPU time, memory and descriptor count to a JSON log.

    Yields:
        A function that appends its keyword arguments to the same log, with a timestamp.
    """
    samples = count()

    def write_entry(**values: object) -> None:
        log.write(json.dumps({"at": time.monotonic(), **values}) + "\n")

    def sample() -> None:
        share = (
            {} if next(samples) % SAMPLES_PER_PSS else {"pss": read_pss_bytes()}
        )  # slow to compute
        descriptors = psutil.Process().num_fds()
        write_entry(cpu=time.process_time(), rss=read_rss_bytes(), open=descriptors, **share)

    with file.open("a", encoding="utf-8", buffering=1) as log:
        sample()
        try:
            with PeriodicThread(sample, SAMPLE_INTERVAL_S, "meter"):
                yield write_entry
        finally:
            sample()


class StepTimer:
    """Records when each step of a grid starts and ends.

    Args:
        grid: the grid; its method `run_timed_steps` is wrapped.
        on_step: called in the event loop at the end of each step, with the marks so far.

    Attributes:
        marks: the start of the last round, and the end of each of its steps.
    """

    def __init__(
        self, grid: LinkGrid, on_step: Callable[[StepRound, list[TimeMark]], None] = lambda *_: None
    ) -> None:
        self.marks: list[TimeMark] = []
        self._wrapped_steps = grid.steps
        self._on_step = on_step
        grid.steps = self.run_timed_steps  # type: ignore[method-assign]

    def run_timed_steps(self, round_: StepRound, timeout: float) -> StepEventIterator:
        """Run a round's steps, and note when each ends."""
        self.marks = [take_time_mark()]
        close = round_.close

        def timed_close() -> bool:
            more = close()
            self.marks.append(take_time_mark())
            self._on_step(round_, self.marks)
            if not more:
                del round_.close  # a cycle, which would keep the round's decisions in memory
            return more

        round_.close = timed_close  # type: ignore[method-assign]
        return self._wrapped_steps(round_, timeout)
