"""Lets one process of a machine run the user's code first, while the others wait."""

from __future__ import annotations

import hashlib
import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext

from filelock import lock_descriptor

from hierfl.learning.runtime.dataset_sources import find_writable_cache
from hierfl.loader import get_search_folders
from hierfl.process.idleness import IdlenessDetector
from hierfl.process.periodic import PeriodicThread

log = logging.getLogger(__name__)

LOCK_POLL_INTERVAL_S = 0.1
"""The seconds between two attempts to acquire a lock."""

POLLS_BEFORE_WARNING = 100
"""The number of failed attempts after which a process logs what it is waiting for."""

MAX_IDLE_S = 30.0
"""The seconds for which the first process may be idle before the others stop waiting for it."""

_completed_calls: set[str] = set()
"""The descriptions of the user code that this process has already run."""


@contextmanager
def first_call_lock(description: str) -> Iterator[None]:
    """Let only one process of a machine run a block for the first time; later runs are parallel.

    At its first call, the user's code often downloads a file into a cache that all processes share.
    The nodes of a machine start at the same time, and would all write the same file.

    Processes that arrive in the meantime wait. They continue together when the first one has
    succeeded; if it fails, the next one goes first. A success counts for as long as that process
    lives. They also continue if the first one is idle for `MAX_IDLE_S`: it is not downloading then,
    and may be waiting for one of them. On file systems without locks, no process waits.

    Args:
        description: names the user's code that the block calls. Processes share a lock if they have
            the same description and the same project folder.
    """
    key = f"{get_search_folders()[0]}\0{description}".encode(errors="surrogateescape")
    name = hashlib.sha256(key).hexdigest()[:16]
    # The "turn" lock queues the processes. The "done" lock marks a success; the operating system
    # releases both when their holder dies, so that a crash leaves no stale lock.
    with ExitStack() as turn, ExitStack() as done:
        has_turn = description not in _completed_calls and _acquire_file_lock(
            f"{name}.turn", turn, waits_for=description
        )
        is_first = has_turn and _acquire_file_lock(f"{name}.done", done)
        if not is_first:
            turn.close()
        with _release_when_idle(turn) if is_first else nullcontext():
            yield
        _completed_calls.add(description)
        if is_first:
            done.pop_all()  # hold the "done" lock until this process ends


def _release_when_idle(turn: ExitStack) -> PeriodicThread:
    """Return a context in which the lock `turn` is released if this process becomes idle."""
    detector = IdlenessDetector()

    def release_if_idle() -> None:
        if detector.has_been_idle():
            turn.close()

    return PeriodicThread(release_if_idle, MAX_IDLE_S, "first call")


def _acquire_file_lock(name: str, stack: ExitStack, waits_for: str = "") -> bool:
    """Lock a file until `stack` is closed; return False if it is taken or cannot be locked.

    With `waits_for`, a description of the other process's code for the log, wait until the lock is
    free.
    """
    if (cache := find_writable_cache()) is None:
        return False
    try:
        (cache / ".first").mkdir(exist_ok=True)
        handle = os.open(cache / ".first" / name, os.O_RDWR | os.O_CREAT, 0o600)
        stack.callback(os.close, handle)
        polls = 0
        while not (is_locked := lock_descriptor(handle, blocking=False)) and waits_for:
            polls += 1
            if polls == POLLS_BEFORE_WARNING:
                log.warning(
                    "waiting for another process of this machine, which calls %s first", waits_for
                )
            time.sleep(LOCK_POLL_INTERVAL_S)
    except OSError:
        return False
    return is_locked
