"""An edge with `failover`: reports its connected devices, and releases them when it is cut off."""

from __future__ import annotations

import asyncio
import logging

from hierfl.link import frames
from hierfl.link.child_driver import ChildDriver
from hierfl.link.client import LinkClient
from hierfl.link.link_grid import LinkGrid
from hierfl.membership.child import ChildMembership, LinkCommand, LinkNews
from hierfl.telemetry.connected_devices import encode_connected_devices

log = logging.getLogger(__name__)

REPORT_DELAY_S = 0.02
"""Seconds for which changes are collected for one report; many devices may connect at once."""

REPORT_INTERVAL_S = 5.0
"""Seconds after which an unchanged list of devices is sent again, since progress can be lost."""

_PARENT = "parent"


class DeviceHost:
    """Carries out what an edge's `ChildMembership` decides. Call it in the links' event loop.

    Args:
        grid: the link to the devices.
        client: the link to the parent.
        after: seconds without the parent, after which the devices are released.
    """

    def __init__(self, grid: LinkGrid, client: LinkClient, after: float) -> None:
        self._grid = grid
        self._client = client
        self._after_s = after
        self._driver = ChildDriver(
            ChildMembership([_PARENT], grid.now(), after, has_children=True), self._execute
        )
        self._report_timer: asyncio.TimerHandle | None = None

    def handle_news(self, news: LinkNews) -> None:
        """Note what has happened at the link to the parent."""
        self._driver.report(LinkNews.TICK)
        self._driver.report(news, _PARENT)
        self.plan_report()

    def release_for_good(self) -> None:
        """Send the devices away until this edge is started again."""
        self._driver.close()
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

    def _execute(self, command: LinkCommand, parent: str) -> None:
        if command is LinkCommand.ADMIT_CHILDREN:
            self._grid.admit_children()
        elif command is LinkCommand.RELEASE_CHILDREN and self._grid.is_open:
            log.warning("no parent for %g s: the devices may go to other edges", self._after_s)
            self._grid.release_children(frames.RELEASED)
