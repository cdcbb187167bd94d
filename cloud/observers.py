"""Tells the state of a run what the cloud's link reports of its children and the nodes below.

Between two runs, it says which nodes wait for the next one, and begins it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from hierfl.cloud.status import EVERY_S, EventLog, StatusKeeper, notifying
from hierfl.cloud.views.background import Background
from hierfl.cloud.views.base import EdgePresence, EdgeProgress, Waiting
from hierfl.cloud.views.state import RunState
from hierfl.config import CLOUD, Config
from hierfl.errors import PayloadError
from hierfl.link.enrolment import Enrolment
from hierfl.link.link_grid import LinkGrid
from hierfl.process.periodic import Periodic
from hierfl.protocol import farewell
from hierfl.protocol.attendance import Coming
from hierfl.protocol.costs import CostReporter
from hierfl.protocol.presence import REPORT_S, PresenceReporter, enrolment_report
from hierfl.protocol.progress import (
    Costs,
    DevicesAttached,
    DeviceStates,
    LinkTraffic,
    NodeProgress,
    received,
)
from hierfl.runs.repeated import POLL_S, NextRun, last_model
from hierfl.runs.results import EVENTS

log = logging.getLogger(__name__)


class Observers:
    """Converts the reports of a link to events.

    Args:
        state: the state of the run.
        folder: the run folder.

    Attributes:
        state: the same.
    """

    def __init__(self, state: RunState, folder: Path) -> None:
        self.state, self._folder = state, folder

    def presence(self, edge: str, attached: bool) -> None:
        """Handle a child that has connected or disconnected; see `LinkGrid`."""
        self.state.handle(EdgePresence(edge, attached))

    def progress(self, child: str, data: bytes) -> None:
        """Handle a progress report of a child; ignore it if it is invalid."""
        try:
            told = received(child, data, self.state.config.tree)
        except PayloadError as error:
            log.debug("%s sent %s", child, error)
            return
        state, event = self.state, EdgeProgress(told.node, told.progress)
        if told.node in state.config.tree.clusters or isinstance(
            told.progress, LinkTraffic | Costs
        ):
            state.handle(event)
            return
        edges = state.nodes[told.node].children
        before = [edge.is_connected for edge in edges]
        state.update(event)
        for edge, was_connected in zip(edges, before, strict=True):
            if edge.is_connected != was_connected:  # views are told who connects to a region
                state.handle(EdgePresence(edge.name, edge.is_connected))

    def say(self, line: str) -> None:
        """Report what the cloud is waiting for."""
        self.state.handle(Waiting(line))

    def measured(self) -> CostReporter:
        """Return a context in which the cloud reports what it costs."""
        state = self.state
        return CostReporter(
            state.config, [CLOUD], lambda name, costs: state.handle(EdgeProgress(name, costs))
        )

    def enrolling(self, enrolment: Enrolment) -> Periodic:
        """Return a context in which the cloud's children are those of an enrolment."""

        def look() -> None:
            for report in enrolment_report(enrolment, self.state.config.tree.children[CLOUD]):
                self.state.update(EdgeProgress(CLOUD, report))

        return Periodic(look, REPORT_S, "presence")

    @contextmanager
    def connected(
        self, grid: LinkGrid, failed: Callable[[], Mapping[str, str]] = dict
    ) -> Iterator[None]:
        """Take the cloud's children to be those of a link, which opens in the context.

        Args:
            grid: the link.
            failed: returns the children without a reply to the last message, and why.
        """
        names = (*grid.names.values(),)
        self.state.update(EdgeProgress(CLOUD, DevicesAttached(0, len(names), names)))

        def problems(report: NodeProgress) -> None:
            if isinstance(report, DeviceStates):  # `presence` hears earlier who is there
                self.state.update(EdgeProgress(CLOUD, report))

        try:
            with PresenceReporter(grid, problems, failed):
                yield
        finally:
            self.state.stop()

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Keep status.json and events.jsonl, and say who is missing, while the context is open."""
        state, folder = self.state, self._folder
        state.add(Background(EventLog(state, folder), EVENTS))
        with notifying(state.config.notify) as tell, StatusKeeper(state, folder, tell):
            yield


# -- between two runs ------------------------------------------------------------------------------


def wait(following: NextRun) -> Coming:
    """Wait until a run is due, and nodes wait for it; return those that do.

    Raises:
        HierflError: if the cloud's address cannot be bound.
    """
    config, last = following.config, following.last
    if last is None:
        return None
    state = RunState(config)
    state.pause(following.text)
    with (
        notifying(config.notify) as tell,
        farewell.pausing(config, model=last_model(last.parent)) as waiting,
        StatusKeeper(state, last, tell),
        Periodic(lambda: _note(waiting, state), EVERY_S, "presence"),
    ):
        began = time.monotonic()
        following.wait(waiting.rows)
        return _assembled(config, waiting, began)


def _note(waiting: farewell.Waiting, state: RunState) -> None:
    """Tell the state which nodes wait."""
    there, silent = waiting.nodes(), waiting.silent()
    for parent, children in state.config.tree.children.items():
        if parent not in silent:
            missing = tuple(child for child in children if child not in there)
            report = DevicesAttached(len(children) - len(missing), len(children), missing)
            state.update(EdgeProgress(parent, report))


def _assembled(config: Config, waiting: farewell.Waiting, began: float) -> frozenset[str]:
    """Return the nodes that wait, once each edge has a device; it waits for the others itself.

    The first edge has `round_timeout` seconds for that, and the others `step_timeout` more. If one
    has a device already, these count from the time `began`, at which the pause did.
    """
    clusters, quorum = config.tree.clusters.values(), config.quorum
    deadline, since = time.monotonic() + quorum.round_timeout, began
    while True:
        there = waiting.nodes()
        ready = [not there.isdisjoint(devices) for devices in clusters]
        if any(ready):
            deadline = min(deadline, since + quorum.step_timeout)
        if all(ready) or (since := time.monotonic()) >= deadline:
            return there
        time.sleep(POLL_S)
