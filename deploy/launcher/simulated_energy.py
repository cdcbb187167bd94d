"""The energy of a simulated run: each node's power times the time for which it is busy."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from hierfl.config import Config
from hierfl.config.quantities import lookup_by_node_pattern

JOULE_DECIMALS = 6

BusyRecorder = Callable[[float, float], None]
"""A callback that receives the start and the duration of a busy period, in simulated seconds."""


def ignore_busy_period(start: float, seconds: float) -> None:
    """Do nothing: the `BusyRecorder` of a node whose power is not known."""


class _EnergyAccount:
    """Adds up the energy of busy periods, up to a given simulated time.

    A late node's periods are known before the cloud's clock reaches them, so a period counts only
    as far as it has passed.
    """

    def __init__(self) -> None:
        self._finished_joules = 0.0
        self._open_periods: list[tuple[float, float, float]] = []

    def add_period(self, watts: float, start: float, seconds: float) -> None:
        if seconds:
            self._open_periods.append((watts, start, seconds))

    def sum_joules_until(self, now: float) -> float:
        """Return the joules used until `now`, which must not decrease from call to call."""
        periods = self._open_periods
        self._open_periods = []
        open_joules = 0.0
        for watts, start, seconds in periods:
            if start + seconds <= now:
                self._finished_joules += watts * seconds
            else:
                open_joules += watts * max(now - start, 0.0)
                self._open_periods.append((watts, start, seconds))
        return self._finished_joules + open_joules


class SimulatedEnergyMeter:
    """Adds up the energy of the nodes that have `watts` or `radio_watts`. Waiting costs nothing.

    Args:
        config: the resolved configuration.
        get_time: returns the cloud's simulated time in seconds.
    """

    def __init__(self, config: Config, get_time: Callable[[], float]) -> None:
        self._config = config
        self._get_time = get_time
        self._computing = _EnergyAccount()
        self._radio = _EnergyAccount()
        self._metered_nodes: set[str] = set()

    def add_cpu(self, name: str) -> BusyRecorder:
        """Return the recorder of the periods in which a node computes, with its `watts`."""
        watts = lookup_by_node_pattern(self._config.watts, name)
        if watts is None:
            return ignore_busy_period
        self._metered_nodes.add(name)
        return partial(self._computing.add_period, watts)

    def add_radio(self, name: str) -> tuple[BusyRecorder, BusyRecorder]:
        """Return the recorders of the periods in which a node receives, and in which it sends."""
        watts = lookup_by_node_pattern(self._config.radio_watts, name)
        if watts is None:
            return ignore_busy_period, ignore_busy_period
        self._metered_nodes.add(name)
        add_period = self._radio.add_period
        return partial(add_period, watts.receive), partial(add_period, watts.send)

    def summarize_energy(self) -> dict[str, Any]:
        """Return the energy so far like `RunCosts.summarize_energy`, with its two parts."""
        if not self._metered_nodes:
            return {}
        computing = self._computing.sum_joules_until(self._get_time())
        radio = self._radio.sum_joules_until(self._get_time())
        return {
            "joules": round(computing + radio, JOULE_DECIMALS),
            "computing_joules": round(computing, JOULE_DECIMALS),
            "radio_joules": round(radio, JOULE_DECIMALS),
            "metered": len(self._metered_nodes),
            "estimate": True,
        }
