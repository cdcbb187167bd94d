"""Tells whether this process has only been waiting."""

from __future__ import annotations

import sys
import time
from contextlib import suppress

import psutil

MAX_IDLE_CPU_SHARE = 0.02
"""The share of a core that a waiting process may use, for example to poll for a file."""

MAX_IDLE_BYTES_PER_S = 100
"""The bytes that a waiting process may read and write per second, for example for its log."""


class IdlenessDetector:
    """Tells whether this process has done any work between two calls of `has_been_idle`."""

    def __init__(self) -> None:
        self._start_interval()

    def has_been_idle(self) -> bool:
        """Return whether the process has hardly computed, read or written since the last call.

        A process with child processes is not idle, since they may work for it. Neither is a process
        whose system does not count the bytes, such as macOS.
        """
        elapsed_s = time.monotonic() - self._started_at
        cpu_s = time.process_time() - self._cpu_s
        byte_count = _count_transferred_bytes()
        is_idle = (
            byte_count is not None
            and self._byte_count is not None
            and byte_count - self._byte_count <= MAX_IDLE_BYTES_PER_S * elapsed_s
            and cpu_s <= MAX_IDLE_CPU_SHARE * elapsed_s
            and not _may_have_children()
        )
        self._start_interval()
        return is_idle

    def _start_interval(self) -> None:
        self._started_at = time.monotonic()
        self._cpu_s = time.process_time()
        self._byte_count = _count_transferred_bytes()


def _count_transferred_bytes() -> int | None:
    """Return the bytes that this process has read and written so far; None if that is unknown."""
    counters: dict[str, int] = {}
    if sys.platform != "darwin":
        # psutil lacks the method if the kernel does not count, and a sandbox may hide /proc.
        with suppress(AttributeError, psutil.Error, OSError):
            counters = psutil.Process().io_counters()._asdict()
    # Linux's `chars` include what has not reached a disk yet; Windows' `other` includes sockets.
    names = ("read_bytes", "write_bytes", "read_chars", "write_chars", "other_bytes")
    return sum(counters.get(name, 0) for name in names) if counters else None


def _may_have_children() -> bool:
    try:
        return bool(psutil.Process().children())
    except (psutil.Error, OSError):
        return True
