"""Compares the bytes on an edge's wide links with those that Flower alone would send."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from flwr.app import Message

from hierfl.flower.scripts.open_grid import OpenGrid, parse_caller
from hierfl.flower.wire import ONEBIT_RECORD_KEY
from hierfl.link.flower_compat import count_payload_bytes
from hierfl.link.network_meter import ConnectionMeter, StreamBytes
from hierfl.link.roster import ChildRecord
from hierfl.units import format_bytes


class EdgeTraffic:
    """The bytes of one run at an edge, without the headers of TLS, TCP and IP. Not thread-safe.

    An edge that shows a server each client has its wide links below it, if edges connect to it.
    The wide link of any other edge is the link to its server.

    Attributes:
        server_link: counts the link to the server; give it to the `ParentConnector`.
        plain_by_client: by node id, the traffic with a server that sees each client.
        edge_by_client: by node id, the name of the edge through which a client has joined.
    """

    def __init__(self, grid: OpenGrid, server: str) -> None:
        self.server_link = StreamBytes()
        self.plain_by_client: dict[int, StreamBytes] = defaultdict(StreamBytes)
        self.edge_by_client: dict[int, str] = {}
        self._grid = grid
        self._server = server
        self._edge_links: dict[str, set[ConnectionMeter]] = defaultdict(set)  # by name
        self._edge_hosts: dict[str, str] = {}
        self._unchanged_links: dict[int, ConnectionMeter] = {}  # by node id
        self._other_payload = 0  # of the clients whose plain messages this edge never sees
        self._passes_compressed = False

    def add_child(self, child: ChildRecord) -> None:
        """Begin to count the connection of a client or an edge."""
        if (caller := parse_caller(child.label)) is None or child.connection is None:
            return
        if caller.role == "edge":
            self._edge_links[caller.name].add(child.connection)
            self._edge_hosts[caller.name] = child.host
        elif caller.node_id in self._grid.classic.node_ids:
            self._unchanged_links[caller.node_id] = child.connection

    def add_message(self, node_id: int, message: Message) -> None:
        """Count a message to or from a client, unless its plain size is known in another way."""
        if message.has_content() and not (self.plain_by_client or node_id in self._unchanged_links):
            self._passes_compressed |= ONEBIT_RECORD_KEY in message.content
            self._other_payload += count_payload_bytes(message.content)

    def count_wide_links(self) -> StreamBytes:
        """Return a copy of the bytes so far on all wide links."""
        if self.plain_by_client and self._edge_links:
            return _sum_links(link for links in self._edge_links.values() for link in links)
        return StreamBytes(self.server_link.up, self.server_link.down)

    def describe_links(self) -> Iterator[str]:
        """Yield a line for the link to the server, and for each wide link below."""
        line = _describe_link(f"the server at {self._server}", self.server_link)
        if self.plain_by_client:
            yield f"{line}, as without hierfl"
            yield from map(self._describe_edge, self._edge_links)
        elif self._passes_compressed:
            yield f"{line}; models pass this edge compressed, so it does not know their plain size"
        else:
            plain = _sum_links(self._unchanged_links.values()).total + self._other_payload
            yield line + _compare(self.server_link, plain, is_exact=not self._other_payload)

    def _describe_edge(self, name: str) -> str:
        carried = _sum_links(self._edge_links[name])
        clients = [node_id for node_id, edge in self.edge_by_client.items() if edge == name]
        plain = sum(self.plain_by_client[node_id].total for node_id in clients)
        # An edge with rounds of its own is one client, under its own id, however many it has.
        is_exact = not any(f"edge-{node_id}" == name for node_id in clients)
        line = _describe_link(f"{name} at {self._edge_hosts[name]}", carried)
        return line + _compare(carried, plain, is_exact=is_exact)


def _sum_links(links: Iterable[ConnectionMeter]) -> StreamBytes:
    counts = [link.stream_bytes for link in set(links)]
    return StreamBytes(sum(count.up for count in counts), sum(count.down for count in counts))


def _describe_link(peer: str, carried: StreamBytes) -> str:
    total, down, up = map(format_bytes, (carried.total, carried.down, carried.up))
    return f"the link to {peer} carried {total} ({down} down, {up} up)"


def _compare(carried: StreamBytes, plain: int, *, is_exact: bool) -> str:
    if not (plain and carried.total):
        return ""
    if not is_exact:
        return f"; without hierfl: at least {format_bytes(plain)}"
    return f"; without hierfl: {format_bytes(plain)}, {plain / carried.total:.1f} times as much"
