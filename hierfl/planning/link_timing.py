"""Computes when messages arrive over a link with limited rate, delay and loss.

Simulated runs and `hierfl plan` both use these formulas. Each byte takes its time: unlike the
testbed's token bucket, a link lets no burst pass.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from hierfl.config import Link
from hierfl.config.quantities import parse_bit_rate, parse_delay_us

PACKET_BYTES = 1514
PACKET_HEADER_BYTES = 66
"""The bytes of Ethernet, IP and TCP headers in each packet of `PACKET_BYTES`."""

GRPC_OVERHEAD_BYTES = 140
"""The average bytes that gRPC adds to a message, including pings and window updates.

This is what a testbed's `wire` counts beyond messages, headers and acknowledgements if gRPC probes
its window. hierfl's links do not probe, but the results of stored simulations depend on the value.
"""

BURST_S = 0.005
"""The size of the testbed's token bucket, in seconds at the link's rate."""


def compute_burst_bytes(rate_bps: int) -> int:
    """Return the bytes that pass a testbed's idle link at once, at a rate in bits per second."""
    return max(2 * PACKET_BYTES, round(BURST_S * rate_bps / 8))


def _count_packets(size: int) -> int:
    return math.ceil((size + GRPC_OVERHEAD_BYTES) / (PACKET_BYTES - PACKET_HEADER_BYTES))


def compute_transmission_s(
    size: int, acknowledged_bytes: int, rate_bps: float, loss: float
) -> float:
    """Return the seconds for which a message occupies a link, with headers and repeated packets.

    Args:
        size: the message's size in bytes.
        acknowledged_bytes: the size of the last message in the opposite direction; every second
            packet of that message is acknowledged in this direction. 0: there was none.
        rate_bps: the link's rate in bits per second; may be infinite.
        loss: the share of the packets that is lost.
    """
    headers = _count_packets(size)
    if acknowledged_bytes:
        headers += math.ceil(_count_packets(acknowledged_bytes) / 2)
    wire_bytes = size + GRPC_OVERHEAD_BYTES + headers * PACKET_HEADER_BYTES
    return 8 * wire_bytes / (1 - loss) / rate_bps


def compute_latency_s(size: int, delay_s: float, loss: float) -> float:
    """Return the mean seconds from the end of a message's transmission until its arrival.

    If one of its packets is lost, a message arrives one round trip later.
    """
    resend_probability = 1 - (1 - loss) ** _count_packets(size)
    return delay_s + 2 * delay_s * resend_probability


def parse_link_rate(rate: str | None) -> float:
    """Return a rate of `links` in bits per second; infinite if it is not set."""
    return parse_bit_rate(rate) if rate else math.inf


def parse_link_delay(link: Link) -> float:
    """Return a link's delay in one direction, in seconds."""
    return parse_delay_us(link.delay) / 1e6 if link.delay else 0.0


class OneWayLinkModel:
    """Models one direction of a link as a queue with a rate, followed by a delay.

    Args:
        link: the link's delay and loss.
        rate: the link's bit rate in this direction; None for no limit.
        record_busy: called with the start and the duration of each transmission, in seconds.
    """

    def __init__(
        self,
        link: Link,
        rate: str | None,
        record_busy: Callable[[float, float], None] = lambda start, seconds: None,
    ) -> None:
        self._record_busy = record_busy
        self._rate_bps = parse_link_rate(rate)
        self._delay_s = parse_link_delay(link)
        self._loss = link.loss or 0.0
        self._idle_at = -math.inf
        self._last_arrival_at = -math.inf

    def schedule_arrival(self, size: int, sent_at: float, acknowledged_bytes: int = 0) -> float:
        """Queue a message on the link, and return its arrival time in seconds.

        Args:
            size: the message's size in bytes.
            sent_at: the time at which the message is sent, in seconds.
            acknowledged_bytes: see `compute_transmission_s`.
        """
        seconds = compute_transmission_s(size, acknowledged_bytes, self._rate_bps, self._loss)
        start = max(self._idle_at, sent_at)
        self._record_busy(start, seconds)
        self._idle_at = start + seconds
        # TCP keeps the order, so a message never arrives before the previous message.
        self._last_arrival_at = max(
            self._last_arrival_at,
            self._idle_at + compute_latency_s(size, self._delay_s, self._loss),
        )
        return self._last_arrival_at
