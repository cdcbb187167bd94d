"""When a child calls its parent between runs: rarely, but always just before the next run.

`seconds_left` is the time until that run is due, negative if it is overdue, and None if unknown.
"""

from __future__ import annotations

from fractions import Fraction

from hierfl.config import Config

IDLE_HEARTBEAT_S = 540.0
"""The default of `quorum.idle_heartbeat`. Its pings keep up a NAT entry of five minutes."""

LEAD_S = 30.0
"""Seconds before a run at which a child confirms its connection, with time to replace it."""

CHECK_GRACE_S = 20.0
"""Seconds by which a confirmation may be late before the parent stops counting on the child."""

MIN_CHECK_DELAY_S = 15.0
MAX_CHECK_DELAY_S = 4 * 3600.0
"""The longest time between two confirmations, which also correct for drifting clocks."""


def get_idle_heartbeat_s(config: Config) -> float:
    """Return the seconds within which a lost node is noticed between runs."""
    return max(config.quorum.idle_heartbeat or IDLE_HEARTBEAT_S, config.quorum.heartbeat)


def compute_check_delay_s(seconds_left: float | None, connected_s: float = 0.0) -> float:
    """Return the seconds until a waiting child asks again when the next run is due."""
    if seconds_left is None:  # an edge learns the time once it has reached its own parent
        delay = 3 * connected_s
    elif seconds_left > 0:
        delay = seconds_left - LEAD_S
    else:
        delay = -seconds_left / 2
    return min(max(delay, MIN_CHECK_DELAY_S), MAX_CHECK_DELAY_S)


def compute_rows_step(config: Config) -> Fraction:
    """Return a device's share of `repeat.when.rows`, whose multiples are reported at once."""
    when = config.repeat.when if config.repeat else None
    return Fraction(when.rows, len(config.tree.devices)) if when else Fraction(1)
