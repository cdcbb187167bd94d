"""Integrates the readings of one node's meter or sensor, some of which may be missing."""

from __future__ import annotations

from hierfl.telemetry.progress import COSTS_STALE_AFTER_S, NodeCostMetrics

MAX_BRIDGED_S = COSTS_STALE_AFTER_S
"""The longest time between two readings for which the energy still counts as measured."""


def get_measured_watts(cost: NodeCostMetrics) -> float | None:
    """Return the power in a node's report; None if it is missing or an estimate."""
    return None if cost.get("source") == "estimate" else cost.get("watts")


class MeasuredEnergy:
    """A node's energy since `start`. A reading counts until the next, and the first one backwards.

    All times are seconds on one clock.

    Attributes:
        watts: the latest reading; None before the first.
    """

    def __init__(self, start: float) -> None:
        self.watts: float | None = None
        self._read_at = start
        self._joules = 0.0
        self._gap_s = 0.0

    def add_reading(self, watts: float, now: float) -> None:
        """Add a reading, which ends any gap."""
        if self.watts is None:
            self.watts = watts
        self._joules = self.compute_joules(now)
        self._gap_s = self.compute_gap_seconds(now)
        self._read_at = now
        self.watts = watts

    def compute_joules(self, until: float) -> float:
        """Return the energy until a time that is not before the latest reading."""
        return self._joules + (self.watts or 0.0) * max(until - self._read_at, 0.0)

    def compute_gap_seconds(self, now: float) -> float:
        """Return the total length of the gaps that are longer than `MAX_BRIDGED_S`."""
        unread_s = now - self._read_at
        return self._gap_s + (unread_s if unread_s > MAX_BRIDGED_S else 0.0)
