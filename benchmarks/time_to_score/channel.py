"""When bytes cross an emulated link: its shared rate, its jitter and its stalls."""

from __future__ import annotations

import math

import numpy as np

from benchmarks.time_to_score.conditions import PUBLISHED_PINGS_S, STALL_S, Link
from hierfl.link.network_meter import count_packet_bytes


class SharedChannel:
    """A medium that carries one transmission at a time, in either direction, without bursts.

    Args:
        rate_bps: the bits per second of IP packets, with their acknowledgements.

    Attributes:
        transmissions: the end of each transmission in seconds, and its IP bytes.
        late_s: by how many seconds a proxy has delivered each transmission too late.
    """

    def __init__(self, rate_bps: float) -> None:
        self._rate_bps = rate_bps
        self._idle_at = -math.inf
        self.transmissions: list[tuple[float, int]] = []
        self.late_s: list[float] = []

    def transmit(self, size: int, now: float) -> float:
        """Queue `size` bytes at the time `now`, and return when their last bit has been sent."""
        ip_bytes = sum(count_packet_bytes(size, has_tls=False))
        self._idle_at = max(self._idle_at, now) + 8 * ip_bytes / self._rate_bps
        self.transmissions.append((self._idle_at, ip_bytes))
        return self._idle_at


def find_jitter_s(quantile: float) -> float:
    """Return by how many seconds a quantile of the published pings exceeds their median.

    >>> [round(1000 * find_jitter_s(quantile), 2) for quantile in (0.2, 0.5, 0.9, 0.99)]
    [0.0, 0.0, 3.95, 24.65]
    """
    ping_s = np.interp(quantile, [*PUBLISHED_PINGS_S], [*PUBLISHED_PINGS_S.values()])
    return float(ping_s) - PUBLISHED_PINGS_S[0.5]


def draw_delay_s(link: Link, draws: np.random.Generator, is_upward: bool) -> float:
    """Return the seconds from the end of one transmission until its arrival."""
    for_jitter, for_stall = draws.random(2)
    delay_s = link.round_trip_s / 2
    # Pings do not tell the directions apart, so the way down has all jitter of a round trip.
    if link.has_jitter and not is_upward:
        delay_s += find_jitter_s(for_jitter)
    if for_stall < link.stall_share:
        delay_s += STALL_S
    return delay_s
