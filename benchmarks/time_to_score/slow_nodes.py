"""Makes a node slow in all its work, in the same way for Flower and for hierfl.

A node works at this machine's speed. The link's proxy reads the CPU time of the node's threads,
and holds the node's bytes until a slow machine would have sent them. That machine needs a stated
time for each gradient, and is slower by the same factor in all other work. It has a core for each
thread, since a Pi's four cores let gRPC's threads move bytes beside the training.

A node does not sleep after a gradient, since the work after a sleep finds the CPU's caches cold,
and takes several times as long as on a machine of its own.
"""

from __future__ import annotations

import asyncio
import math
import mmap
import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import NamedTuple
from unittest.mock import patch

import numpy as np

from benchmarks.time_to_score.conditions import GRADIENT_VARIATION, compute_gradient_s
from benchmarks.time_to_score.priority import shift_priority
from hierfl.learning.training.trainer import DeviceTrainer

CLOCK_DELAY_S = 0.001
"""How long a proxy waits before it reads a sender's CPU times.

Linux adds the time of another process's running thread only at a tick, or when the thread stops.
"""

RECENT_GRADIENTS = 100
"""The number of a device's latest gradients whose median shows this machine's speed."""


class Work(NamedTuple):
    """What a thread has done: the slow machine's seconds for gradients, and other CPU seconds."""

    gradients_s: float = 0.0
    other_cpu_s: float = 0.0


class WorkMeter:
    """A few numbers in a mapped file, which one thread of a node writes, and the proxy reads."""

    _PROCESS, _THREAD, _SKIPPED_CPU_S, _GRADIENTS_S, _GRADIENT_CPU_S = _FIELDS = range(5)

    def __init__(self, folder: Path, name: str) -> None:
        with (folder / f"{name}.work").open("a+b") as file:
            file.truncate(8 * len(self._FIELDS))
            self._numbers = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")

    @property
    def gradient_cpu_s(self) -> float:
        """This machine's CPU seconds for one of the latest gradients; 0 before the first."""
        return self._numbers[self._GRADIENT_CPU_S]

    def attach_process(self) -> None:
        """Say that this process is the node."""
        self._numbers[self._PROCESS] = os.getpid()

    @contextmanager
    def skip_work(self) -> Iterator[None]:
        """Keep the block's CPU time out of this thread's `Work.other_cpu_s`."""
        thread = threading.get_native_id()
        assert self._numbers[self._THREAD] in (0, thread)
        self._numbers[self._THREAD] = thread
        start = time.thread_time()
        try:
            yield
        finally:
            self._numbers[self._SKIPPED_CPU_S] += time.thread_time() - start

    def add_gradient(self, seconds: float, gradient_cpu_s: float) -> None:
        """Count a gradient's time on the slow machine, and note this machine's speed."""
        self._numbers[self._GRADIENTS_S] += seconds
        self._numbers[self._GRADIENT_CPU_S] = gradient_cpu_s

    def read_work(self) -> dict[int, Work]:
        """Return the work so far of each of the node's threads that has not ended, by its id."""
        work = {}
        for thread, cpu_s in read_thread_times(int(self._numbers[self._PROCESS])).items():
            work[thread] = Work(other_cpu_s=cpu_s)
            if thread == self._numbers[self._THREAD]:
                other_cpu_s = cpu_s - self._numbers[self._SKIPPED_CPU_S]
                work[thread] = Work(self._numbers[self._GRADIENTS_S], other_cpu_s)
        return work


def read_thread_times(process: int) -> dict[int, float]:
    """Return the CPU seconds of each thread of a process; nothing if there is no such process."""
    seconds = {}
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in os.listdir(f"/proc/{process}/task"):
            with (
                suppress(FileNotFoundError, ProcessLookupError),
                open(f"/proc/{process}/task/{thread}/schedstat", "rb", buffering=0) as file,
            ):
                seconds[int(thread)] = int(file.read(100).split()[0]) / 1e9
    return seconds


@contextmanager
def meter_gradients(usual_s: float, draws: np.random.Generator, meter: WorkMeter) -> Iterator[None]:
    """Count each gradient of this process with a time around `usual_s` for the usual batch."""
    compute_gradient = DeviceTrainer.compute_gradient
    prefetch_minibatch = DeviceTrainer.prefetch_minibatch
    recent_cpu_s = deque[float](maxlen=RECENT_GRADIENTS)
    prefetch_cpu_s = 0.0

    def prefetch_metered(trainer: DeviceTrainer, generator: np.random.Generator) -> None:
        # A gradient's time includes its minibatch, which hierfl draws earlier than Flower does.
        nonlocal prefetch_cpu_s
        with meter.skip_work():
            start_cpu_s = time.thread_time()
            prefetch_minibatch(trainer, generator)
            prefetch_cpu_s = time.thread_time() - start_cpu_s

    def compute_metered(trainer: DeviceTrainer, generator: np.random.Generator) -> float:
        nonlocal prefetch_cpu_s
        # A gradient has time to spare, unlike the message of a node at this machine's speed.
        with meter.skip_work(), shift_priority(-1):
            start_cpu_s = time.thread_time()
            loss = compute_gradient(trainer, generator)
            recent_cpu_s.append(time.thread_time() - start_cpu_s + prefetch_cpu_s)
            prefetch_cpu_s = 0.0
            seconds = compute_gradient_s(usual_s, trainer.batch_size) * draw_variation(draws)
            meter.add_gradient(seconds, median(recent_cpu_s))
        return loss

    with (
        patch.object(DeviceTrainer, "compute_gradient", compute_metered),
        patch.object(DeviceTrainer, "prefetch_minibatch", prefetch_metered),
    ):
        yield


def draw_variation(draws: np.random.Generator) -> float:
    """Return the factor by which one gradient's time differs from the mean; its mean is 1."""
    return float(draws.lognormal(-(GRADIENT_VARIATION**2) / 2, GRADIENT_VARIATION))


@dataclass
class SlowCore:
    """The slow core of one thread.

    Attributes:
        counted: the thread's work so far.
        other_work_s: the core's seconds for all of that work but gradients.
        other_training_s: the same until the thread's latest gradient, and so without its exit.
        idle_at: the monotonic time at which the core has done the work.
    """

    counted: Work = field(default_factory=Work)
    other_work_s: float = 0.0
    other_training_s: float = 0.0
    idle_at: float = -math.inf


class SlowMachine:
    """Works out until when a node's slow machine is busy. All times are monotonic seconds.

    Args:
        read_work: returns the work so far of each of the node's threads.
        read_slowdown: returns the factor for the node's other CPU time; 0 while the nodes start.
        is_parent: whether timers and the cloud start work, too. A device only answers messages.

    Attributes:
        late_s: the seconds by which this machine has needed longer for gradients than the slow one.
    """

    def __init__(
        self,
        read_work: Callable[[], dict[int, Work]],
        read_slowdown: Callable[[], float],
        is_parent: bool,
    ) -> None:
        self._read_work = read_work
        self._read_slowdown = read_slowdown
        self._is_parent = is_parent
        self._cores = defaultdict[int, SlowCore](SlowCore)
        self.late_s = 0.0

    @property
    def training_core(self) -> SlowCore:
        """The core on which a device computes its gradients."""
        return max(self._cores.values(), key=lambda core: core.counted.gradients_s)

    def note_arrival(self, now: float) -> None:
        """Count the work that has followed the previous event; bytes arrive `now`."""
        for core, _, slow_s in self._count_new_work():
            core.idle_at = max(core.idle_at + slow_s, now)

    def find_departure(self, written_at: float) -> float:
        """Return when the slow machine writes the bytes that the node wrote at `written_at`."""
        for core, work, slow_s in self._count_new_work():
            if self._is_parent:  # the work may have begun long after the last arrival
                core.idle_at = max(core.idle_at, written_at - work.other_cpu_s)
            core.idle_at += slow_s
            if work.gradients_s:
                self.late_s += max(0.0, written_at - core.idle_at)
        return max([written_at, *(core.idle_at for core in self._cores.values())])

    async def hold_bytes(self) -> None:
        """Wait until the slow machine has written the bytes that have just been read."""
        written_at = time.monotonic()
        await asyncio.sleep(CLOCK_DELAY_S)
        await asyncio.sleep(self.find_departure(written_at) - time.monotonic())

    def _count_new_work(self) -> Iterator[tuple[SlowCore, Work, float]]:
        """Yield each core, its work since the last call, and the slow machine's seconds for it."""
        slowdown = self._read_slowdown()
        for thread, total in self._read_work().items():
            core = self._cores[thread]
            gradients_s = total.gradients_s - core.counted.gradients_s
            # This is negative if the last call has counted a part of an unfinished gradient.
            other_cpu_s = total.other_cpu_s - core.counted.other_cpu_s
            core.counted = total
            core.other_work_s += slowdown * other_cpu_s
            if gradients_s:
                core.other_training_s = core.other_work_s
            yield core, Work(gradients_s, other_cpu_s), gradients_s + slowdown * other_cpu_s
