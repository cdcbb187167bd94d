"""Lets one process of a machine call the user's code before the others.

At its first call, such code often fetches a file into a cache that all processes share. The nodes
of a machine start at the same time, and would all write the same file.
"""

from __future__ import annotations

import hashlib
import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from filelock import lock_descriptor

from hierfl.learning.sources import writable_cache
from hierfl.loader import folders

log = logging.getLogger(__name__)

POLL_S, TOLD_AFTER = 0.1, 100
"""Seconds between two looks at a lock, and the looks until it is said for what a process waits."""

_called: set[str] = set()
"""What this process has called."""


@contextmanager
def one_goes_first(what: str) -> Iterator[None]:
    """Run the block alone if no living process of this user has run it; else at once.

    Processes that come in the meantime wait. They go on together when the first one has succeeded;
    if it fails, the next one goes first. On file systems without locks, none waits.

    Args:
        what: the user's code that the block calls. It is the same if the folder is the same, too.
    """
    name = hashlib.sha256(f"{folders()[0]}\0{what}".encode()).hexdigest()[:16]
    with ExitStack() as turn, ExitStack() as done:
        has_turn = what not in _called and _lock(f"{name}.turn", turn, waits_for=what)
        is_first = has_turn and _lock(f"{name}.done", done)
        if not is_first:
            turn.close()
        yield
        _called.add(what)
        if is_first:
            done.pop_all()  # it keeps this lock as long as it lives


def _lock(name: str, stack: ExitStack, waits_for: str = "") -> bool:
    """Lock a file until a stack ends; return False if another process has it, or none can.

    With `waits_for`, the code that the other process calls, it waits until the file is free.
    """
    if (cache := writable_cache()) is None:
        return False
    try:
        (cache / ".first").mkdir(exist_ok=True)
        handle = os.open(cache / ".first" / name, os.O_RDWR | os.O_CREAT, 0o600)
        stack.callback(os.close, handle)
        looks = 0
        while not (is_locked := lock_descriptor(handle, blocking=False)) and waits_for:
            looks += 1
            if looks == TOLD_AFTER:
                log.warning(
                    "waiting for another process of this machine, which calls %s first", waits_for
                )
            time.sleep(POLL_S)
    except OSError:
        return False
    return is_locked
