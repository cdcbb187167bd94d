"""Lets the parts of a real run that must react at once go first, if it was started with `chrt`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def shift_priority(change: int) -> Iterator[None]:
    """Change this thread's real-time priority; do nothing if the thread has none."""
    before = os.sched_getparam(0)
    if before.sched_priority:
        os.sched_setparam(0, os.sched_param(max(1, before.sched_priority + change)))
    try:
        yield
    finally:
        os.sched_setparam(0, before)
