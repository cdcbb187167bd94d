"""An edge with `failover`: reports its connected devices, and releases them when it is cut off."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from hierfl.link import frames
from hierfl.link.child_driver import ChildDriver
from hierfl.link.client import PlainLinkClient
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.link_grid import LinkGrid
from hierfl.link.listener import ParentListener
from hierfl.membership.child import ChildMembership, LinkCommand, LinkNews
from hierfl.telemetry.connected_devices import encode_connected_devices

log = logging.getLogger(__name__)

REPORT_DELAY_S = 0.02
"""Seconds for which changes are collected for one report; many devices may connect at once."""

REPORT_INTERVAL_S = 5.0
"""Seconds after which an unchanged list of devices is sent again, since progress can be lost."""

_PARENT = "parent"
_RELEASE_MESSAGE = "no parent for %g s: the devices may go to other edges"


class UplinkWatcher:
    """Carries out what an edge's `ChildMembership` decides. Call it in the links' event loop.

    Args:
        after: seconds without the parent, after which the devices are released.
        release: sends the devices to other edges.
        admit: admits the devices again.
    """

    def __init__(
        self, after: float, release: Callable[[], None], admit: Callable[[], None]
    ) -> None:
        self._release = release
        self._admit = admit
        machine = ChildMembership([_PARENT], time.monotonic(), after, has_children=True)
        self._driver = ChildDriver(machine, self._execute)

    def handle_news(self, news: LinkNews) -> None:
        """Note what has happened at the link to the parent."""
        self._driver.report(LinkNews.TICK)
        self._driver.report(news, _PARENT)

    def close(self) -> None:
        """Ignore all further news."""
        self._driver.close()

    def _execute(self, command: LinkCommand, parent: str) -> None:
        if command is LinkCommand.ADMIT_CHILDREN:
            self._admit()
        elif command is LinkCommand.RELEASE_CHILDREN:
            self._release()


@contextmanager
def release_while_cut_off(
    client: EnrolmentClient, listener: ParentListener, after: float
) -> Iterator[None]:
    """During enrolment, tell devices to try other edges after `after` seconds without the parent.

    The devices' calls stay open, so the enrolment goes on at once if the parent comes back.
    """

    def release() -> None:
        log.warning(_RELEASE_MESSAGE, after)
        listener.admission.closed_reason = frames.RELEASED

    def admit() -> None:
        listener.admission.closed_reason = ""

    watcher = UplinkWatcher(after, release, admit)
    client.on_news = partial(listener.loop.call, watcher.handle_news)
    try:
        yield
    finally:
        listener.loop.call(watcher.close)


class DeviceHost:
    """Reports and releases an edge's devices during a run. Call it in the links' event loop.

    Args:
        grid: the link to the devices.
        client: the link to the parent.
        after: seconds without the parent, after which the devices are released.
    """

    def __init__(self, grid: LinkGrid, client: PlainLinkClient, after: float) -> None:
        self._grid = grid
        self._client = client
        self._after_s = after
        self._watcher = UplinkWatcher(after, self._release_devices, grid.admit_children)
        self._report_timer: asyncio.TimerHandle | None = None

    def handle_news(self, news: LinkNews) -> None:
        """Note what has happened at the link to the parent."""
        self._watcher.handle_news(news)
        self.plan_report()

    def release_for_good(self) -> None:
        """Send the devices away until this edge is started again."""
        self._watcher.close()
        self._grid.release_children(frames.RELEASED)

    def plan_report(self, seconds: float = REPORT_DELAY_S) -> None:
        """Tell the parent within `seconds` which devices are connected."""
        loop = asyncio.get_running_loop()
        if self._report_timer is not None:
            if self._report_timer.when() <= loop.time() + seconds:
                return
            self._report_timer.cancel()
        self._report_timer = loop.call_later(seconds, self._report_devices)

    def _report_devices(self) -> None:
        names = (device.name for device in self._grid.roster if device.member.is_connected)
        self._client.progress(encode_connected_devices(names))
        self._report_timer = None
        self.plan_report(REPORT_INTERVAL_S)

    def _release_devices(self) -> None:
        if self._grid.is_open:
            log.warning(_RELEASE_MESSAGE, self._after_s)
            self._grid.release_children(frames.RELEASED)
