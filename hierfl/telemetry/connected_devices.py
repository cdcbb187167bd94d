"""Tells a parent's membership which nodes are connected to its children."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from hierfl.config.tree import Tree
from hierfl.errors import PayloadError
from hierfl.link.roster import ChildRoster
from hierfl.membership import events
from hierfl.telemetry.progress import DevicesAttached, parse_child_progress

_PREFIX = b"connected:"
"""Tells this message from the other progress messages, which are JSON."""


def encode_connected_devices(names: Iterable[str]) -> bytes:
    """Return the progress message with the names of an edge's connected devices.

    >>> encode_connected_devices(["pi-0", "pi-3"])
    b'connected:pi-0 pi-3'
    """
    return _PREFIX + " ".join(names).encode()


def note_connected_nodes(roster: ChildRoster, tree: Tree, child: str, progress: bytes) -> bool:
    """Pass on what a child's progress says of the nodes below it.

    Returns:
        Whether the message is one of `encode_connected_devices`, which has no other receiver.
    """
    if progress.startswith(_PREFIX):
        names = progress.removeprefix(_PREFIX).decode(errors="replace")
        roster.handle(events.ReportedDevices(child, frozenset(names.split())))
        return True
    if child in tree.children and b'"missing"' in progress:  # most messages need no parsing here
        with suppress(PayloadError):  # the other receivers of the message log this
            report = parse_child_progress(child, progress, tree)
            if isinstance(report.progress, DevicesAttached):
                missing = frozenset(report.progress.missing)
                roster.handle(events.ReportedMissing(report.node, missing))
    return False
