"""Tells a node's process that a parent has admitted the node, through whichever of its calls.

A node can be admitted by several kinds of calls: to a run, or to the wait for the next run. Each
such call reports to `report_admission`, so one `watch_admission` covers all kinds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

_CALLBACKS_BY_NODE: dict[str, Callable[[], object]] = {}


@contextmanager
def watch_admission(name: str, on_admission: Callable[[], object]) -> Iterator[None]:
    """Call a function, in any thread, when a parent first admits a node during the block."""
    _CALLBACKS_BY_NODE[name] = on_admission
    try:
        yield
    finally:
        _CALLBACKS_BY_NODE.pop(name, None)


def report_admission(name: str) -> None:
    """Note that a parent has welcomed a node to its run, or lets it wait for the next one."""
    if on_admission := _CALLBACKS_BY_NODE.pop(name, None):
        on_admission()
