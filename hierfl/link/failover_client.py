"""A child that may use several parents: keeps the streams open that its membership asks for.

With `failover` or `mobility`, a device can work at other edges than its own. The device then has
one client for each of these edges. `ChildMembership` decides which edges to call and when to give
an edge up, and `FailoverClient` starts and stops the clients accordingly.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from functools import partial

from hierfl.config import Config
from hierfl.errors import HierflError, ParentUnreachable
from hierfl.link.child_driver import ChildDriver, classify_error
from hierfl.link.client import PlainLinkClient
from hierfl.link.connector import format_lost_parent_hint
from hierfl.link.loop import CallInbox
from hierfl.link.options import ChildOptions, make_options_by_edge
from hierfl.membership.child import ChildMembership, LinkCommand, LinkNews
from hierfl.membership.deadlines import get_failover_delay_s
from hierfl.tls.identity import NodeIdentity
from hierfl.units import join_names

log = logging.getLogger(__name__)


class FailoverClient:
    """Serves a child's streams to several parents until the run is over; see `serve_clients`.

    Args:
        clients: a client for each parent, by name and in the order of preference. They must not
            give up on their parents.
        after: seconds without its parent, after which the child also calls the others.
        patience: seconds without any parent, after which the child gives up.
        calls_all: whether the child keeps streams to all parents, since it may be moved at any
            time.

    Attributes:
        name: the child's name.
        best: see `PlainLinkClient`.
        missed_end: see `PlainLinkClient`.
        last_parent: the parent that has announced the end of the run.
    """

    def __init__(
        self,
        clients: Mapping[str, PlainLinkClient],
        after: float,
        patience: float,
        calls_all: bool = False,
    ) -> None:
        self.last_parent = next(iter(clients))
        self.name = clients[self.last_parent].name
        self.best = 0
        self.missed_end = False
        self._clients = clients
        self._make_machine = partial(
            ChildMembership, [*clients], after=after, patience=patience, calls_all=calls_all
        )
        self._followed = self.last_parent
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._errors: dict[str, HierflError] = {}
        # Set by `serve_until_done`:
        self._inbox: CallInbox
        self._driver: ChildDriver
        self._end: asyncio.Future[str]

    def progress(self, data: bytes) -> None:
        """Send progress to the parent whose rounds the child follows."""
        self._clients[self._followed].progress(data)

    def follow(self, parent: str) -> None:
        """Note whose rounds the child follows; call this in the thread that serves."""
        if parent != self._followed and parent in self._clients:
            log.info("%s follows %s now", self.name, parent)
            self._followed = parent
            self._end.get_loop().call_soon_threadsafe(
                self._driver.report, LinkNews.FOLLOWED, parent
            )

    async def serve_until_done(self, inbox: CallInbox) -> FailoverClient:
        """Serve streams until the run is done; see `PlainLinkClient.serve` for the errors."""
        loop = asyncio.get_running_loop()
        self._inbox = inbox
        self._end = loop.create_future()
        self._driver = ChildDriver(self._make_machine(loop.time()), self._execute)
        try:
            self._driver.report(LinkNews.TICK)
            self.last_parent = await self._end
        finally:
            self._driver.close()
            for task in self._tasks.values():
                task.cancel()
        self.best = self._clients[self.last_parent].best
        self.missed_end = self._clients[self.last_parent].missed_end
        return self

    def _execute(self, command: LinkCommand, parent: str) -> None:
        if self._end.done():
            return
        if command is LinkCommand.CALL:
            if parent != self._followed and self._clients[self._followed].last_problem:
                log.warning("%s has no edge: trying %s", self.name, parent)
            self._tasks[parent] = asyncio.create_task(self._call(parent))
        elif command is LinkCommand.HANG_UP:
            self._tasks.pop(parent).cancel()
        elif command is LinkCommand.FINISH:
            self._end.set_result(parent)
        elif command is LinkCommand.FAIL:
            self._end.set_exception(self._errors[parent])
        else:
            problem = self._clients[parent].last_problem
            hint = "Are these edges running, and are their addresses reachable from this machine?"
            if self._clients[parent].run_id:  # one of the parents has welcomed this child
                hint = format_lost_parent_hint(self.name)
            error = ParentUnreachable(
                f"{self.name} has no parent at {join_names([*self._clients])}: {problem}", hint
            )
            self._end.set_exception(error)

    async def _call(self, parent: str) -> None:
        client = self._clients[parent]
        client.on_news = partial(self._handle_news, parent)
        try:
            await client.serve_until_done(self._inbox)
        except HierflError as error:
            self._errors[parent] = error
            self._driver.report(classify_error(error), parent)
            if not self._end.done():
                log.warning("%s: %s", parent, error.message)
        except Exception as error:  # raised by `serve_until_done`
            if not self._end.done():
                self._end.set_exception(error)
        else:
            self._driver.report(LinkNews.FINISHED, parent)

    def _handle_news(self, parent: str, news: LinkNews) -> None:
        if news is LinkNews.WELCOMED:  # so that a parent in another run never counts as connected
            for client in self._clients.values():
                client.run_id = self._clients[parent].run_id
        self._driver.report(news, parent)


def make_failover_client(
    config: Config,
    options: ChildOptions,
    identity: NodeIdentity | None,
    make_client: Callable[[str, ChildOptions], PlainLinkClient],
) -> FailoverClient:
    """Return a device's links to all edges that it may use.

    Args:
        config: the configuration.
        options: the options of the link to the device's own edge.
        identity: the device's certificate and key; None: plain text.
        make_client: returns one link, given the edge's name and the link's options.
    """
    clients = {}
    for edge, edge_options in make_options_by_edge(config, options, identity).items():
        edge_options["patience"] = math.inf  # only all edges together have a time limit
        clients[edge] = make_client(edge, edge_options)
    calls_all = config.mobility is not None
    return FailoverClient(clients, get_failover_delay_s(config), options["patience"], calls_all)
