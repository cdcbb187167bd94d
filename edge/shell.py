"""What the processes of all edges and regions share: two links, and reports to the parent."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from flwr.clientapp import ClientApp

from hierfl.config import Config
from hierfl.config.reach import EdgeReach
from hierfl.edge.forwarding import ProgressForwarder
from hierfl.edge.hosting import DeviceHost
from hierfl.edge.joining import make_free_names
from hierfl.errors import RunFailed
from hierfl.link import link_pb2 as pb
from hierfl.link.bind import wait_for_address
from hierfl.link.channel_options import MAX_FRAME_BYTES
from hierfl.link.client import PlainLinkClient
from hierfl.link.link_grid import LinkGrid
from hierfl.link.loop import LinkLoop
from hierfl.link.options import make_child_options, make_parent_options
from hierfl.membership.child import LinkNews
from hierfl.membership.policy import ExpectedNodes
from hierfl.rounds.attendance import AttendancePolicy, await_first_children
from hierfl.telemetry.connected_devices import note_connected_nodes
from hierfl.telemetry.costs import CostReporter, open_usage_ledger
from hierfl.telemetry.presence import PresenceReporter
from hierfl.telemetry.progress import ProgressMessage, encode_progress_json


class EdgeShell(ABC):
    """One run of a server for its children that is a client of its parent. Use an instance once.

    For the arguments, see `hierfl.edge.main.run`.
    """

    client_class = PlainLinkClient
    """The class of the edge's link to its parent."""

    # Created by `startup`:
    _grid: LinkGrid
    _client: PlainLinkClient
    _presence: PresenceReporter

    def __init__(
        self,
        config: Config,
        name: str,
        state: Path,
        *,
        token: str = "",
        devices_token: str = "",
        patience: float | None = None,
        expected_nodes: ExpectedNodes = None,
    ) -> None:
        self._config = config
        self._name = name
        self._downstream = make_parent_options(config, name, devices_token)
        self._downstream["joining"] = make_free_names(config, name, state)
        credentials = self._downstream["credentials"]
        self._upstream = make_child_options(config, name, credentials, token, patience)
        self._attendance = AttendancePolicy.from_config(config, name, expected_nodes)
        self._forwarder = ProgressForwarder(config.tree, self._send_progress, EdgeReach(config))
        self._host: DeviceHost | None = None
        self._is_interrupted = False
        self._resources = ExitStack()

    def run(self) -> None:
        """Go through `startup`, `serve` and `shutdown`; raise HierflError for expected errors."""
        # An error must pass through the grid's `__exit__`, which reports it to the children.
        with self._resources:
            self.startup()
            self.serve()
            self.shutdown()

    @abstractmethod
    def startup(self) -> None:
        """Create the grid, which does not listen yet, and call `_link_to_parent`."""

    def serve(self) -> None:
        """Connect to the parent, and answer its requests until the run is over."""
        self._client.serve()

    def shutdown(self) -> None:
        """Tell the children that the run is over, and close both links."""
        self._resources.close()

    @abstractmethod
    def _handle_welcome(self, welcome: pb.Welcome) -> None:
        """Join the parent's run, and call `_open_grid`; this follows each connection."""

    def _link_to_parent(
        self,
        app: ClientApp,
        loop: LinkLoop,
        get_faults: Callable[[], Mapping[str, str]],
        position: Callable[[], tuple[int, int]] = lambda: (0, 0),
    ) -> None:
        """Create the client, and start the threads that report through it."""
        config = self._config
        devices = [child for child in self._grid.roster if child.name not in config.tree.children]
        cost_reporter = CostReporter(
            config,
            [self._name],
            lambda _, costs: self._send_progress(costs),
            partial(self._forwarder.device_costs.collect_costs, devices),
        )
        self._client = self.client_class(
            **self._upstream,
            app=app,
            loop=loop,
            on_welcome=self._handle_welcome,
            position=position,
            interrupt=self._interrupt,
            meter=self._grid.meter,
            usage=cost_reporter.make_usage_reporter(self._name, self._grid.roster.usage),
        )
        self._client.on_news = self._handle_news
        self._presence = PresenceReporter(self._grid, self._send_progress, get_faults)
        self._resources.enter_context(self._presence)
        self._resources.enter_context(cost_reporter)
        if config.failover is not None and self._name in config.tree.clusters:
            self._host = DeviceHost(self._grid, self._client, config.failover.after)

    def _open_grid(
        self, welcome: pb.Welcome, max_frame: int = MAX_FRAME_BYTES, is_resumed: bool = False
    ) -> None:
        """Listen and wait for the first children, unless that has happened already."""
        if welcome.asks_usage:
            open_usage_ledger(self._config, self._name, self._grid.roster.usage)
        if self._grid.is_open:
            return
        # Another process may have taken the address since `startup` checked it.
        wait_for_address(self._downstream["address"])
        self._grid.start_listening(
            model=welcome.model, run=welcome.run, max_frame=max_frame, common=welcome.common
        )
        self._presence.force_next_report()  # the parent learns whom this node waits for
        try:
            await_first_children(self._config, self._name, self._grid, self._attendance, is_resumed)
        except RunFailed:
            if not self._is_interrupted:  # otherwise the client knows how the run has ended
                raise

    def _handle_news(self, news: LinkNews) -> None:
        """Handle a change of the link to the parent, in the event loop: a round may be stuck."""
        if news is LinkNews.WELCOMED:
            # The parent may have restarted, and progress is lost while it is disconnected.
            self._forwarder.resend_latest()
            self._presence.force_next_report()
        if self._host is not None:
            self._host.handle_news(news)

    def _handle_presence(self, child: str, is_attached: bool) -> None:
        if self._host is not None:
            self._host.plan_report()

    def _interrupt(self) -> None:
        self._is_interrupted = True
        self._grid.abort(f"the run has ended while {self._name} was waiting for its children")

    def _handle_progress(self, child: str, data: bytes) -> None:
        if not note_connected_nodes(self._grid.roster, self._config.tree, child, data):
            self._forwarder.receive(child, data)

    def _send_progress(self, progress: ProgressMessage) -> None:
        self._client.progress(encode_progress_json(progress))
