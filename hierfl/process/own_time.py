"""Times a thread's work without the time in which other programs had the CPU.

The wall clock cannot tell a slow device from a busy machine. The CPU time can, but leaves out the
waits for a GPU or a disk, which belong to the work. Linux counts how long a thread was ready to run
but had no CPU, and the measure here is the wall time minus that waiting time. On other systems, the
measure is the CPU time.
"""

from __future__ import annotations

import time

SCHEDULER_STATISTICS = "/proc/thread-self/schedstat"
"""Has the thread's nanoseconds on a CPU, its nanoseconds in a run queue, and its time slices."""


class OwnTimer:
    """A timer that starts when it is created, and must be read in the thread that created it."""

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._cpu_s = time.thread_time()
        self._queued_s = _read_queued_s()

    def read_seconds(self) -> float:
        """Return the seconds for which the thread has worked, or waited for anything but a CPU."""
        queued_s = _read_queued_s()
        cpu_s = time.thread_time() - self._cpu_s
        if queued_s is None or self._queued_s is None:
            return cpu_s
        return time.monotonic() - self._started_at - (queued_s - self._queued_s)


def _read_queued_s() -> float | None:
    """Return how long this thread has waited for a CPU so far; None if that is not counted."""
    try:
        with open(SCHEDULER_STATISTICS, "rb", buffering=0) as file:
            _, queued_ns, slices = map(int, file.read(100).split())
    except (OSError, ValueError):
        return None
    return queued_ns / 1e9 if slices else None
