"""What the nodes of a run cost: their last figures and the energy of all, also as text."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any

from hierfl.protocol.progress import STALE_S, Cost, valid_cost
from hierfl.units import energy, plural, size, timing

MOST_IN_LINE = 100
"""The most nodes in a line of metrics.jsonl; the others are in the next lines."""

TEXTS: dict[str, Callable[[Any], str]] = {
    "cpu": "cpu {:.0%}".format,
    "memory": size,
    "celsius": "{:.0f} C".format,
    "throttled": lambda why: why and f"throttled ({why})",
    "answer_s": lambda seconds: f"answers in {timing(seconds)}",
    "watts": "{:.3g} W".format,
}


class RunCosts:
    """Adds up the watts of nodes over the time of the training. It is thread-safe.

    A node's watts hold until its next report, for `STALE_S` at most. Times are seconds of the
    training; they stand still before it and after it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._latest: dict[str, tuple[float, Cost]] = {}
        self._unwritten: dict[str, Cost] = {}  # who has waited longest is first
        self._metered: set[str] = set()
        self._joules, self._is_estimate, self._begin = 0.0, False, 0.0

    def begin(self, now: float) -> None:
        """Note that the training starts, or goes on after a restart of the cloud."""
        with self._lock:
            self._latest, self._unwritten, self._begin = {}, {}, now

    def resume(self, lines: Sequence[Mapping[str, Any]]) -> None:
        """Go on from the last energy in the lines of metrics.jsonl, if they have one."""
        for line in reversed(lines):
            match line.get("node_costs"):
                case {"joules": int() | float() as joules, "estimate": bool(is_estimate)}:
                    with self._lock:
                        self._joules, self._is_estimate = joules, is_estimate
                    return

    def take(self, costs: Mapping[str, Cost], now: float) -> None:
        """Note the figures of some nodes."""
        with self._lock:
            for name, cost in costs.items():
                if name in self._latest:
                    self._joules += _energy(*self._latest[name], now)
                elif now - self._begin < STALE_S:  # it has been there from the start
                    self._joules += _energy(self._begin, cost, now)
                self._latest[name], self._unwritten[name] = (now, cost), cost
                if "watts" in cost:
                    self._metered.add(name)
                    self._is_estimate |= cost.get("source") == "estimate"

    def nodes(self, now: float) -> dict[str, Cost]:
        """Return the figures of the nodes that have reported lately."""
        with self._lock:
            return {name: cost for name, (at, cost) in self._latest.items() if now - at < STALE_S}

    def energy(self, now: float) -> dict[str, Any]:
        """Return `joules` so far, of how many nodes (`metered`), and whether it is an `estimate`.

        The result is empty while no node has reported watts.
        """
        with self._lock:
            joules = self._joules + sum(_energy(*last, now) for last in self._latest.values())
            if not (joules or self._metered):
                return {}
            metered = len(self._metered)
            return {"joules": round(joules, 3), "metered": metered, "estimate": self._is_estimate}

    def line(self, now: float) -> dict[str, Any]:
        """Return the energy, and the `nodes` that have reported since the last call."""
        with self._lock:
            names = [*islice(self._unwritten, MOST_IN_LINE)]
            nodes = {name: self._unwritten.pop(name) for name in names}
        return self.energy(now) | ({"nodes": nodes} if nodes else {})


def _energy(since: float, cost: Cost, now: float) -> float:
    return float(cost.get("watts", 0.0) * min(max(now - since, 0.0), STALE_S))


def cost_text(cost: object) -> str:
    """Return the figures of a node; those that are not valid are left out.

    >>> cost_text({"cpu": 0.25, "celsius": 81.2, "throttled": "heat", "watts": 5, "source": "pmic"})
    'cpu 25%, 81 C, throttled (heat), 5 W (pmic)'
    """
    known = valid_cost(cost)
    parts = (text(known[name]) for name, text in TEXTS.items() if name in known)
    source = f" ({known['source']})" if known.keys() >= {"watts", "source"} else ""
    return ", ".join(filter(None, parts)) + source


def energy_text(costs: object) -> str:
    """Return the energy in `node_costs` of a line of metrics.jsonl; "" if it is unknown.

    >>> energy_text({"joules": 1234.5, "metered": 3, "estimate": True})
    '1.23 kJ by 3 nodes (estimate)'
    """
    match costs:
        case {"joules": int() | float() as joules, "metered": int(nodes), "estimate": estimate}:
            return f"{energy(joules)} by {plural(nodes, 'node')}{' (estimate)' if estimate else ''}"
    return ""
