"""Notices a NAT that forgets silent connections, and chooses the cheapest way to wait behind it.

Between runs, a child's connection to its parent carries almost nothing but pings. A NAT that
forgets the connection between two pings breaks it. After repeated losses, the child therefore pings
more often, or hangs up and connects again later if that costs fewer bytes.
"""

from __future__ import annotations

from hierfl.membership.idle import compute_check_delay_s

LOSSES_IN_A_ROW = 2
"""How many lost connections in a row point to a NAT.

One lost connection may be chance, such as the restart of a forwarder.
"""

SHORTENING = 0.4
"""The factor by which the interval between pings shrinks.

From the default of 270 s, the interval goes to 108, 43 and 17 s. These values are below the usual
timeouts of NATs: 120, 60 and 30 s.
"""

MAX_SHORTENINGS = 3

NOTICE_S = 2.0
"""Seconds by which timers may be late."""

RECONNECTION_PINGS = 50
"""The cost of a new connection with its TLS handshake and first calls, as a number of pings."""


class NatEstimate:
    """What a waiting child has learned from its lost connections to one parent.

    Args:
        ping_s: the seconds between pings at first.
        min_ping_s: the shortest interval that the parent accepts.

    Attributes:
        ping_s: the seconds between the pings of the next connection.
        is_forgetful: whether the path has forgotten connections.
    """

    def __init__(self, ping_s: float, min_ping_s: float) -> None:
        self.ping_s = ping_s
        self.is_forgetful = False
        self._min_ping_s = max(min_ping_s, ping_s * SHORTENING**MAX_SHORTENINGS)
        self._losses = 0

    def record_loss(self, quiet_s: float) -> bool:
        """Note a connection that broke although the parent is there; return whether pings change.

        Args:
            quiet_s: the seconds from the last answered call until the loss was noticed.
        """
        # The first ping fails within twice its interval. A connection that has survived it was not
        # forgotten, and one that broke before the shorter interval would not be saved by that.
        is_forgotten = SHORTENING * self.ping_s <= quiet_s <= 2 * self.ping_s + NOTICE_S
        self._losses = self._losses + 1 if is_forgotten else 0
        if self._losses < LOSSES_IN_A_ROW or self.ping_s <= self._min_ping_s:
            return False
        self._losses = 0
        self.is_forgetful = True
        self.ping_s = max(SHORTENING * self.ping_s, self._min_ping_s)
        return True

    def prefers_hanging_up(self, seconds_left: float | None) -> bool:
        """Return whether a new connection at the next confirmation is cheaper than the pings."""
        if not self.is_forgetful or seconds_left is None or seconds_left <= 0:
            return False
        return compute_check_delay_s(seconds_left) > RECONNECTION_PINGS * self.ping_s
