"""Measures what the nodes of a process cost, and reports it with their progress."""

from __future__ import annotations

import logging
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from hierfl.config import Config
from hierfl.config.quantities import value_of
from hierfl.config.types import MOST_WATTS
from hierfl.errors import escaped
from hierfl.link.roster import Child
from hierfl.process.periodic import Periodic
from hierfl.process.sensors import Sensors, output_of
from hierfl.protocol.progress import STALE_S, Cost, Costs, valid_cost

log = logging.getLogger(__name__)

FIRST_S, EVERY_S = 0.5, 2.0
"""Seconds before the first report, and between two."""

RETRY_S = 60.0
"""Seconds for which a meter that has failed is left alone."""

TOGETHER = 100
"""The most nodes in a message, which then has less than 64 KiB."""

_WATTS = re.compile(r"([0-9]+\.?[0-9]*) ?W?")
_WORDS = {"celsius": "temperature", "throttled": "throttling", "watts": "energy"}


class CostReporter(Periodic):
    """A context manager that reports the figures of this process's nodes, in a thread.

    Several devices of a process have equal parts of its processor time, memory and energy. With
    `privacy`, devices report nothing: how long they compute depends on their samples.

    Args:
        config: the configuration.
        names: the nodes of this process.
        send: called with (node, message).
        below: returns the figures of an edge's devices.
        root: see `Sensors`.
    """

    def __init__(
        self,
        config: Config,
        names: Sequence[str],
        send: Callable[[str, Costs], None],
        below: Callable[[], Mapping[str, Cost]] = dict,
        root: Path = Path("/"),
    ) -> None:
        super().__init__(self.report, EVERY_S, "costs", FIRST_S)
        roles, self._is_open = config.tree.roles, config.privacy is None
        self._names = [name for name in names if self._is_open or roles[name] != "device"]
        self._watts = {name: value_of(config.watts, name) for name in names}
        self._meters = {name: value_of(config.meter, name) for name in names}
        self._send, self._below = send, below
        self._sensors = Sensors(root, self._over)
        self._failed: dict[str, float] = {}  # when each meter has failed last
        self._has_said = False
        self._seconds, self._ballots = 0.0, Counter[str]()

    def computed(self, seconds: float, voter: str | None = None) -> None:
        """Count time that was spent on the steps; `voter` is the device whose ballot it was."""
        self._seconds += seconds
        if voter is not None:
            self._ballots[voter] += 1

    def report(self) -> None:
        """Measure and report now."""
        if not self._names:
            return
        (figures, cores), count = self._sensors.read(), len(self._names)
        for key in figures.keys() & {"cpu", "watts"}:
            figures[key] /= count
        figures["memory"] //= count
        if count > 1:
            figures["devices"] = count
        if self._ballots:
            seconds, ballots = self._seconds, self._ballots
            self._seconds, self._ballots = 0.0, Counter()
            figures["gradient_s"] = seconds / max([*ballots.values()])
        metered: dict[str, float | None] = {}
        for name in self._names:
            own = self._with_watts(name, figures, cores / count, metered)
            every = [(name, own), *(self._below().items() if self._is_open else ())]
            for first in range(0, len(every), TOGETHER):
                part = every[first : first + TOGETHER]
                self._send(name, Costs({node: _rounded(cost) for node, cost in part}))
        if not self._has_said and (lacking := [_WORDS[key] for key in _WORDS if key not in own]):
            log.info("left out, as this machine does not tell it: %s", ", ".join(lacking))
        self._has_said = True

    def _with_watts(
        self, name: str, figures: Cost, cores: float, metered: dict[str, float | None]
    ) -> Cost:
        """Return a node's figures: the watts are its meter's, else the sensors', else estimated.

        Args:
            name: the node.
            figures: its part of the sensors' figures.
            cores: how many cores it has kept busy.
            metered: what the commands have printed that were run for this report.
        """
        own = dict(figures)
        if (meter := self._meters[name]) is not None:  # sensors measure less, and are no stand-in
            own = {key: figures[key] for key in figures if key not in ("watts", "source")}
            command = meter.replace("{name}", name)
            if command not in metered:
                metered[command] = self._measure(command, name)
            if (watts := metered[command]) is not None:
                sharing = 1 if command != meter else [*self._meters.values()].count(meter)
                own |= {"watts": watts / sharing, "source": "meter"}
        if "watts" not in own and (per_core := self._watts[name]) is not None:
            own |= {"watts": per_core * cores, "source": "estimate"}
        return own

    def _measure(self, command: str, name: str) -> float | None:
        """Return the watts that a node's meter prints; None if it fails, which is said once."""
        if time.monotonic() - self._failed.get(command, -math.inf) < RETRY_S:
            return None
        try:
            printed = output_of(command, self._over)
            if (match := _WATTS.fullmatch(printed)) and float(match[1]) <= MOST_WATTS:
                return float(match[1])
            why = f"it printed {printed[:60]!r}, not watts such as 4.2"
        except (OSError, ValueError) as error:
            why = str(error)
        if command not in self._failed and not self._over.is_set():
            log.warning("the meter of %s is left out while it fails: %s", name, escaped(why))
        self._failed[command] = time.monotonic()
        return None


class DeviceCosts:
    """What an edge knows of its devices: their last figures, and how long they take to answer."""

    def __init__(self) -> None:
        self._latest: dict[str, tuple[float, Cost]] = {}
        self._counted: dict[str, tuple[int, float]] = {}

    def take(self, message: Costs) -> None:
        """Keep what a device has reported; how long it takes to answer is not for it to say."""
        for name, cost in message.costs.items():
            own = {key: value for key, value in cost.items() if key != "answer_s"}
            self._latest[name] = time.monotonic(), own

    def of(self, devices: Iterable[Child]) -> dict[str, Cost]:
        """Return the figures of devices; `answer_s` is the mean since the last call."""
        found, now = dict[str, Cost](), time.monotonic()
        for device in devices:
            at, cost = self._latest.get(device.name, (-math.inf, {}))
            cost = cost if now - at < STALE_S and device.outbox is not None else {}
            before = self._counted.get(device.name, (0, 0.0))
            answers, seconds = self._counted[device.name] = device.answers, device.answer_s
            if answers > before[0]:
                cost = {**cost, "answer_s": (seconds - before[1]) / (answers - before[0])}
            if cost:
                found[device.name] = cost
        return found


def _rounded(cost: Cost) -> Cost:
    """Return the valid figures, with four digits."""
    short: dict[str, Any] = {
        name: float(f"{value:.4g}") if isinstance(value, float) else value
        for name, value in cost.items()
    }
    return valid_cost(short)
