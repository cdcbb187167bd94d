"""An edge between the scripts of a server and its clients; it needs none of their code."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from hierfl.flower.edges.reports import DeviceReporter
from hierfl.flower.scripts.endpoints import make_server_tls, wait_for_server
from hierfl.flower.scripts.open_grid import OpenGrid, draw_node_id
from hierfl.flower.scripts.rounds import describe_traffic
from hierfl.link import link_pb2 as pb
from hierfl.link.client import LinkClient
from hierfl.link.loop import LinkLoop

log = logging.getLogger(__name__)


class ScriptEdge(ClientApp):
    """Relays the messages of a server to the clients of a grid.

    Args:
        grid: the clients. Unless it is open, it opens in the server's run, so that clients can
            return to an edge that was restarted.
        server: "host:port" of the server.
        options: see `LinkClient`.
    """

    def __init__(self, grid: OpenGrid, server: str, **options: Any) -> None:
        super().__init__()
        self._grid = grid
        self._client = LinkClient(
            server,
            f"edge-{draw_node_id()}",
            self,
            on_welcome=self._handle_welcome,
            interrupt=lambda: grid.link.abort("the server has ended the run"),
            **options,
        )
        self._reporter = DeviceReporter(grid.find_connected_devices, self._client.progress)

    def serve(self) -> None:
        """Relay until the run is over; see `LinkClient.serve` for the errors."""
        with self._grid.link, self._reporter:
            self._client.serve()

    def __call__(self, message: Message, context: Context) -> Message:
        reply = self._grid.answer_bundle(message)
        self._reporter.report()  # the next round must not sample a client that has just left
        return reply

    def _handle_welcome(self, welcome: pb.Welcome) -> None:
        self._reporter.restart()
        if not self._grid.link.is_open:
            log.info("clients can connect at %s", self._grid.link.open(run=welcome.run))


def run_script_edge(
    listen: str, server: str, root_certificates: Path | None, pair: tuple[bytes, bytes] | None
) -> None:
    """Run `hierfl flower edge`; `pair` is its certificate and key. Errors are HierflError."""
    own_tls = make_server_tls(listen, pair)
    server_tls = wait_for_server(server, root_certificates)
    with LinkLoop() as loop:
        grid = OpenGrid(listen, loop=loop, server_tls=own_tls)
        ScriptEdge(grid, server, loop=loop, server_tls=server_tls).serve()
    log.info("the run is over; this edge %s", describe_traffic([grid]))
