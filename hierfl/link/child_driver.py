"""Gives a `ChildMembership` its clock and its timer, in the event loop of the links."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from hierfl.errors import HierflError, ParentFailed, RunFailed
from hierfl.link import frames
from hierfl.membership.child import ChildMembership, LinkCommand, LinkEvent, LinkNews


class ChildDriver:
    """Runs a child's state machine, `ChildMembership`, in the event loop.

    The state machine has no clock and does no input or output. This class passes events and timer
    ticks to the machine, and calls `execute(command, parent)` for each action that the machine
    returns.
    """

    def __init__(
        self, machine: ChildMembership, execute: Callable[[LinkCommand, str], None]
    ) -> None:
        self.machine = machine
        self._execute = execute
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def report(self, news: LinkNews, parent: str = "") -> None:
        """Handle an event; call this in the event loop."""
        if self._is_closed:
            return
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        for action in self.machine.handle(LinkEvent(news, parent), loop.time()):
            self._execute(*action)
        if self.machine.next_deadline < math.inf:
            self._timer = loop.call_at(self.machine.next_deadline, self.report, LinkNews.TICK)

    def close(self) -> None:
        """Ignore all further events."""
        self._is_closed = True


def classify_error(error: HierflError) -> LinkNews:
    """Return what the error that has ended a call says about the parent."""
    if isinstance(error, ParentFailed) and error.reason == frames.BETWEEN_RUNS:
        return LinkNews.NO_RUN
    return LinkNews.FAILED if isinstance(error, RunFailed) else LinkNews.REFUSED
