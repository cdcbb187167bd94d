"""Passes what the cloud's link reports about the nodes below the cloud on to the run's state."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from hierfl.cloud.event_log import EventLogWriter
from hierfl.cloud.kept_models import KeptModelReports
from hierfl.cloud.notify import open_notifier
from hierfl.cloud.status import StatusFileWriter
from hierfl.cloud.views.background import BackgroundView
from hierfl.cloud.views.base import EdgePresence, EdgeProgress, Waiting
from hierfl.cloud.views.state import RunState
from hierfl.config import CLOUD
from hierfl.config.boards import list_boards
from hierfl.config.reach import EdgeReach
from hierfl.errors import PayloadError
from hierfl.file_names import RunFiles
from hierfl.link.enrolment import EnrolmentServer
from hierfl.link.link_grid import LinkGrid
from hierfl.process.periodic import PeriodicThread
from hierfl.runs.node_recorder import NodeRecorder, PhaseEnergy
from hierfl.telemetry.costs import CostReporter, open_usage_ledger
from hierfl.telemetry.presence import PRESENCE_INTERVAL_S, PresenceReporter, make_enrolment_report
from hierfl.telemetry.progress import (
    AppTotals,
    ChildrenAwaited,
    CostsMessage,
    DevicesAttached,
    LinkTraffic,
    ModelsKept,
    NodeProgress,
    RepliesAwaited,
    StepDone,
    VotesCounted,
    parse_child_progress,
)

log = logging.getLogger(__name__)


class LinkEventAdapter:
    """Converts the reports of the cloud's link into events for the `RunState` and its views.

    Args:
        state: the state of the run.
        folder: the run folder.

    Attributes:
        state: the state of the run.
        kept_models: the nodes' models that the run does not descend from.
        count_edge_payload: returns an edge's payload in the whole run, given the edge's name and
            the `StepDone.payload` that it has sent; only those of a Flower app differ.
    """

    def __init__(self, state: RunState, folder: Path) -> None:
        self.state = state
        self.kept_models = KeptModelReports()
        self.count_edge_payload: Callable[[str, int], int] = lambda edge, reported: reported
        self._folder = folder
        self._reach = EdgeReach(state.config)
        self._energy = PhaseEnergy()
        self._cost_reporter = CostReporter(state.config, [CLOUD], self._handle_costs)

    def handle_presence(self, edge: str, attached: bool) -> None:
        """Handle a child that has connected or disconnected; see `LinkGrid`."""
        self.state.handle(EdgePresence(edge, attached))

    def handle_progress(self, child: str, data: bytes) -> None:
        """Handle a progress report of a child; ignore it if it is invalid."""
        try:
            report = parse_child_progress(child, data, self.state.config.tree, self._reach)
        except PayloadError as error:
            log.debug("%s sent %s", child, error)
            return
        if isinstance(report.progress, ModelsKept):
            self.kept_models.add_report(report.node, report.progress)
            return
        if isinstance(report.progress, StepDone):
            payload = self.count_edge_payload(report.node, report.progress.payload)
            report = replace(report, progress=replace(report.progress, payload=payload))
        state = self.state
        event = EdgeProgress(report.node, report.progress)
        if isinstance(report.progress, ChildrenAwaited | RepliesAwaited):  # views get only lines
            state.update(event)
            return
        if isinstance(report.progress, CostsMessage):
            self._handle_costs(report.node, report.progress)
            return
        is_count = isinstance(report.progress, LinkTraffic | VotesCounted | AppTotals)
        if is_count or report.node in state.config.tree.clusters:
            state.handle(event)
            return
        edges = state.nodes[report.node].children
        before = [edge.is_connected for edge in edges]
        state.update(event)
        for edge, was_connected in zip(edges, before, strict=True):
            if edge.is_connected != was_connected:  # views also show the edges of regions
                state.handle(EdgePresence(edge.name, edge.is_connected))

    def report_waiting(self, line: str) -> None:
        """Report what the cloud is waiting for."""
        self.state.handle(Waiting(line))

    def measure_cloud_costs(self) -> CostReporter:
        """Return a context manager in which the cloud reports its own resource usage."""
        return self._cost_reporter

    def make_node_recorder(self, grid: LinkGrid) -> NodeRecorder | None:
        """Return the writer of nodes.csv, before the link opens; None if the run has none."""
        state = self.state
        config = state.config
        if not config.writes_nodes_csv:
            return None
        tree = config.tree
        regions = tree.children.keys() - {CLOUD, *tree.clusters}

        def get_role(name: str) -> str:
            return "region" if name in regions else tree.roles[name]

        ledger = grid.roster.usage
        open_usage_ledger(config, CLOUD, ledger)
        return NodeRecorder(
            self._folder / RunFiles.NODES,
            ledger,
            self._cost_reporter.make_usage_reporter(CLOUD, ledger),
            self._energy,
            get_role,
            list_boards(tree),
            lambda power, seconds: state.costs.record_phase(power, seconds, state.seconds),
        )

    def _handle_costs(self, sender: str, message: CostsMessage) -> None:
        self._energy.record_costs(message.costs)
        self.state.handle(EdgeProgress(sender, message))

    def track_enrolment(self, enrolment: EnrolmentServer) -> PeriodicThread:
        """Return a context manager that shows who is connected while data summaries are awaited."""

        def update_presence() -> None:
            for report in make_enrolment_report(enrolment, self.state.config.tree.children[CLOUD]):
                self.state.update(EdgeProgress(CLOUD, report))

        return PeriodicThread(update_presence, PRESENCE_INTERVAL_S, "presence")

    @contextmanager
    def track_link(
        self, grid: LinkGrid, get_failed_children: Callable[[], Mapping[str, str]] = dict
    ) -> Iterator[None]:
        """Show which of the cloud's children are connected; open the link inside this context.

        Args:
            grid: the link.
            get_failed_children: returns the children without a reply to the last message, and why.
        """
        names = (*grid.names.values(),)
        self.state.update(EdgeProgress(CLOUD, DevicesAttached(0, len(names), names)))

        def update_problems(report: NodeProgress) -> None:
            if not isinstance(report, DevicesAttached):  # `handle_presence` reports that sooner
                self.state.update(EdgeProgress(CLOUD, report))

        try:
            with PresenceReporter(grid, update_problems, get_failed_children):
                yield
        finally:
            # The link closes next; its children must not be reported as missing then.
            self.state.stop_clock()

    @contextmanager
    def maintain_status_files(self) -> Iterator[None]:
        """Update status.json and events.jsonl, and send notifications, during the block."""
        state = self.state
        folder = self._folder
        state.add_views(BackgroundView(EventLogWriter(state, folder), RunFiles.EVENTS))
        with open_notifier(state.config.notify) as notify, StatusFileWriter(state, folder, notify):
            yield
