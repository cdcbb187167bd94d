"""The progress message with which an edge tells its parent which devices are connected below it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable

from hierfl.process.periodic import PeriodicThread

_PREFIX = b"nodes:"

CHECK_INTERVAL_S = 0.1

REPEAT_INTERVAL_S = 30.0
"""Seconds after which an unchanged list is sent again, since progress can be lost."""


class DeviceReports:
    """The latest report of each child of a parent."""

    def __init__(self) -> None:
        self._devices: dict[str, list[int]] = {}

    def receive(self, child: str, progress: bytes) -> bool:
        """Note a child's progress message; return False if it is of another kind."""
        if not progress.startswith(_PREFIX):
            return False
        self._devices[child] = [*map(int, progress.removeprefix(_PREFIX).split())]
        return True

    def get_devices(self, child: str) -> list[int]:
        """Return the node ids of the devices that are connected below a child."""
        return self._devices.get(child, [])


class DeviceReporter(PeriodicThread):
    """A context in which an edge reports each change of its devices, from the first `restart` on.

    Args:
        list_devices: returns the node ids of the connected devices.
        send: sends progress to the parent.
    """

    def __init__(
        self, list_devices: Callable[[], Iterable[int]], send: Callable[[bytes], None]
    ) -> None:
        super().__init__(self.report, CHECK_INTERVAL_S, "devices")
        self._list_devices = list_devices
        self._send = send
        self._lock = threading.Lock()  # an older list must not overtake a newer one
        self._sent: bytes | None = None
        self._sent_at = 0.0

    def restart(self) -> None:
        """Send the list even if it is unchanged; call this after each welcome of the parent."""
        with self._lock:
            self._sent = b""

    def report(self) -> None:
        """Send the list now, if it has changed."""
        with self._lock:
            if self._sent is None:
                return
            progress = _PREFIX + b" ".join(
                b"%d" % node_id for node_id in sorted(self._list_devices())
            )
            if progress != self._sent or time.monotonic() > self._sent_at + REPEAT_INTERVAL_S:
                self._send(progress)
                self._sent = progress
                self._sent_at = time.monotonic()
