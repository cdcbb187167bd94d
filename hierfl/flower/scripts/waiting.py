"""An edge without a run: it waits for its server, and the edges below it wait at it.

A waiting edge holds one call open, as the nodes of a topology do between runs; see `RunWaiter`.
"""

from __future__ import annotations

import logging
import time
from functools import partial
from pathlib import Path

import grpc

from hierfl.flower.scripts.endpoints import MAX_DIAL_DELAY_S, FoundServer, find_server
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import CallContext, parse_peer_host
from hierfl.link.connector import ParentConnector
from hierfl.link.frames import WAIT_METHOD
from hierfl.link.link_grid import LinkGrid
from hierfl.link.run_waiter import RunWaiter
from hierfl.process.log_throttle import LogThrottle

log = logging.getLogger(__name__)

WAITING_HEARTBEAT_S = 110.0
"""Gives a ping every 55 s, which keeps a NAT's entry that lasts a minute.

A topology's pings are rarer, since its nodes know when to check their connection for the next run.
"""


def hold_waiting_edges(link: LinkGrid) -> None:
    """Let a grid that is not open yet keep the edges below it waiting until it admits children."""
    throttle = LogThrottle()

    async def hold_call(request: bytes, context: CallContext) -> bytes:
        if not link.is_admitting:
            host = parse_peer_host(context.peer())
            throttle.log(log.info, host, f"an edge at {host} waits for the next run")
        await link.wait_until_admitting()
        return pb.Go().SerializeToString()

    link.add_method(WAIT_METHOD, grpc.unary_unary_rpc_method_handler(hold_call))


def wait_for_server_run(
    link: LinkGrid, address: str, root_certificates: Path | None, patience: float, *, is_top: bool
) -> FoundServer:
    """Like `find_server`; if the server is an edge, also wait until that has a run.

    Args:
        link: the edge's children, which may return to the run that they had before its restart.
        address: see `find_server`.
        root_certificates: see `find_server`.
        patience: the most seconds to wait for the server, and again for its run.
        is_top: whether the edge is beside the server. Then attempts cost nothing, and a closed port
            means that the run is over, not that another edge is being restarted.
    """
    find = partial(find_server, address, root_certificates, patience=patience)
    find = (
        partial(find, on_refused=link.end_earlier_run) if is_top else partial(find, is_distant=True)
    )
    found = find()
    if not found.is_unchanged and not _wait_at_parent(address, found, patience):
        found = find()  # what lacks the method may be another server than before the wait
    if found.is_unchanged:  # Flower's runs have no identifiers
        link.continue_earlier_run()
    return found


def _wait_at_parent(address: str, found: FoundServer, patience: float) -> bool:
    connector = ParentConnector(
        address,
        "this edge",
        server_tls=found.options["server_tls"],
        proxy=found.options["proxy"],
        idle_heartbeat=WAITING_HEARTBEAT_S,
    )
    waiter = RunWaiter(
        connector,
        has_schedule=False,
        max_retry_delay=MAX_DIAL_DELAY_S,
        gives_up_at=time.monotonic() + patience,
    )
    return waiter.wait()
