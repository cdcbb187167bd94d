"""Computes the IP bytes on a parent's links from the connections, calls and messages that it sees.

gRPC does not show its sockets, so the packets are derived: IPv4 with an MTU of 1500, TCP with
timestamps and delayed acknowledgements, TLS 1.3, HTTP/2. Repeated packets are not known.
`tests/system/test_network_bytes.py` compares the result with the kernel's packets.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass

from hierfl.link import link_pb2 as pb

TIERS = ("device", "edge", "region")
LINK_NAMES = tuple(f"{tier}_{way}" for tier in TIERS for way in ("up", "down"))
UP = 0
DOWN = 1

HEADER_BYTES = 52
"""The bytes of the IP and TCP headers of a packet, and so the size of a bare acknowledgement."""

SEGMENT_BYTES = 1448
TLS_RECORD_BYTES = 22
GRPC_MESSAGE_BYTES = 14
PING_BYTES = 17

CONNECTION_BYTES = {False: (680, 480), True: (3100, 3900)}
"""The bytes up and down that open and close a connection, by its use of TLS; from captures."""

CALL_BYTES = (110, 190)
"""The bytes up and down of the headers and the status of a call, with their packets."""

FAILED_ATTEMPT_BYTES = (60, 40)
MAX_FAILED_ATTEMPTS = 10_000

ACK_DELAY_S = 0.04
"""A reply within this time carries the acknowledgement; a later one needs a packet for it."""

EARLY_ACK_BYTES = HEADER_BYTES // 3
"""The mean bytes of a separate acknowledgement before a quick reply.

In captures, Linux sends such a packet before about a third of the replies within `ACK_DELAY_S`.
"""

MAX_CONNECTIONS_PER_CHILD = 4
MAX_COUNT = 1 << 62


def count_packet_bytes(size: int, has_tls: bool) -> tuple[int, int]:
    """Return the IP bytes of a gRPC message, and of the acknowledgements before its last one.

    >>> count_packet_bytes(100, False), count_packet_bytes(10_000, True)
    ((166, 0), (10400, 156))
    """
    size += GRPC_MESSAGE_BYTES + TLS_RECORD_BYTES * has_tls
    packets = -(-size // SEGMENT_BYTES)
    return size + packets * HEADER_BYTES, packets // 2 * HEADER_BYTES


def count_ping_bytes(has_tls: bool) -> tuple[int, int]:
    """Return the IP bytes of one heartbeat: from the end that pings, and from the other."""
    packet = HEADER_BYTES + PING_BYTES + TLS_RECORD_BYTES * has_tls
    return packet + HEADER_BYTES, packet


@dataclass
class StreamBytes:
    """The bytes of gRPC's messages with their framing, without the headers of TLS, TCP and IP."""

    up: int = 0
    down: int = 0

    @property
    def total(self) -> int:
        """The bytes in both directions."""
        return self.up + self.down

    def add_message(self, way: int, size: int) -> None:
        """Count a gRPC message of `size` bytes that goes `UP` or `DOWN`."""
        if way == UP:
            self.up += size + GRPC_MESSAGE_BYTES
        else:
            self.down += size + GRPC_MESSAGE_BYTES


class ConnectionMeter:
    """Counts the packets of one connection, in the event loop.

    Args:
        counts: the bytes up and down of the child's tier, to which this connection adds.
        has_tls: whether the connection is encrypted.
        ping_intervals: the seconds without a message up, and without one down, that cause a ping.

    Attributes:
        is_shared: whether the connection can carry the streams of several children.
        stream_bytes: the messages alone.
    """

    def __init__(
        self, counts: list[int], has_tls: bool, ping_intervals: tuple[float, float]
    ) -> None:
        self.is_shared = False
        self.stream_bytes = StreamBytes()
        self._tier_counts = counts
        self._own_counts = [0, 0]
        self._taken = (0, 0)
        self._has_tls = has_tls
        self._ping_intervals = ping_intervals
        self._sent_at = [time.monotonic()] * 2
        self._unacknowledged: int | None = None  # the direction of the last packet
        self.add_bytes(CONNECTION_BYTES[has_tls])

    def add_bytes(self, sizes: tuple[int, int], times: int = 1, way: int = UP) -> None:
        """Count some exchanges, each with bytes in the direction `way` and in the other."""
        self._add(way, times * sizes[0])
        self._add(1 - way, times * sizes[1])

    def take_bytes(self) -> tuple[int, int]:
        """Return this connection's bytes up and down since the last call, in any one thread."""
        up, down = self._taken
        self._taken = self._own_counts[UP], self._own_counts[DOWN]
        return self._taken[UP] - up, self._taken[DOWN] - down

    def _add(self, way: int, size: int) -> None:
        self._tier_counts[way] += size
        self._own_counts[way] += size

    def add_message(self, way: int, size: int) -> None:
        """Count a gRPC message of `size` bytes, and the heartbeats since the last one."""
        self.stream_bytes.add_message(way, size)
        now = time.monotonic()
        if pings := int((now - self._sent_at[way]) / self._ping_intervals[way]):
            self.add_bytes(count_ping_bytes(self._has_tls), pings, 1 - way)
        last = self._unacknowledged
        self._unacknowledged = way
        if last is not None and now - self._sent_at[last] > ACK_DELAY_S:
            self._add(1 - last, HEADER_BYTES)
        elif last == way:  # every second packet is acknowledged at once
            self._add(1 - way, HEADER_BYTES)
            self._unacknowledged = None
        else:
            self._add(way, EARLY_ACK_BYTES)
        self._sent_at[way] = now
        self.add_bytes(count_packet_bytes(size, self._has_tls), 1, way)


class NetworkMeter:
    """The IP bytes on all links below a node. The event loop writes it; any thread may read it.

    Args:
        tiers: for each child one of `TIERS`; the links of other children are not counted.

    Attributes:
        is_partial: whether some link is not counted, such as the link of a board.
    """

    def __init__(self, tiers: Mapping[str, str] | None = None) -> None:
        self.is_partial = False
        self._tiers = tiers or {}
        self._counts = {tier: [0, 0] for tier in TIERS}
        self._reported = dict.fromkeys(LINK_NAMES, 0)
        self._connections: dict[str, dict[str, ConnectionMeter]] = {}  # by child and address

    def add_call(
        self, hello: pb.Hello, peer: str, has_tls: bool, ping_intervals: tuple[float, float]
    ) -> ConnectionMeter:
        """Count an admitted child's call, and its connection if `peer` is a new address or port."""
        tier = self._tiers.get(hello.name)
        if tier is None:
            self.is_partial = True
        known = self._connections.setdefault(hello.name, {})
        counts = self._counts[tier] if tier else [0, 0]
        connection = known.pop(peer, None) or ConnectionMeter(counts, has_tls, ping_intervals)
        known[peer] = connection
        if len(known) > MAX_CONNECTIONS_PER_CHILD:
            del known[next(iter(known))]
        connection.add_bytes(CALL_BYTES)
        connection.add_bytes(FAILED_ATTEMPT_BYTES, min(hello.failed_attempts, MAX_FAILED_ATTEMPTS))
        return connection

    def add_reply(self, child: str, peer: str, size: int) -> None:
        """Count a message of `size` bytes in reply to a call."""
        if connection := self._connections.get(child, {}).get(peer):
            connection.add_message(DOWN, size)

    def add_report(self, child: str, use: pb.NetworkUse) -> None:
        """Add what an edge or a region has counted below itself."""
        if self._tiers.get(child, "device") != "device":
            self.is_partial |= use.is_partial
            for index, count in enumerate(use.counts[: len(LINK_NAMES)]):
                self._counts[TIERS[index // 2]][index % 2] += count

    def count_by_link(self) -> dict[str, int]:
        """Return the bytes so far for each of `LINK_NAMES`."""
        counts = (min(count, MAX_COUNT) for both in self._counts.values() for count in both)
        return dict(zip(LINK_NAMES, counts, strict=True))

    def take_report(self) -> pb.NetworkUse:
        """Return the bytes since the last call, so that a restart at either end loses few."""
        before = self._reported
        self._reported = self.count_by_link()
        counts = [self._reported[link] - before[link] for link in LINK_NAMES]
        return pb.NetworkUse(counts=counts, is_partial=self.is_partial)
