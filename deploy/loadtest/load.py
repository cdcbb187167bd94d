"""The parameters of a load test, its nodes' configuration, and whether this machine can run it."""

from __future__ import annotations

import math
import re
import resource
from dataclasses import dataclass
from pathlib import Path

from hierfl.config import Config
from hierfl.config.read import make_config
from hierfl.errors import ConfigError
from hierfl.numerics.layout import Layout
from hierfl.planning.memory import model_memory
from hierfl.planning.plan import Plan, make_plan, resolve
from hierfl.process.resources import RESERVE, available_memory, core_count
from hierfl.units import plural, size

ROUND_STEPS = 10
"""Steps per round, unless the whole test has fewer."""

HEARTBEAT_S = 120.0
"""The heartbeat's limit is high, because thousands of nodes share the machine's processors."""


@dataclass(frozen=True)
class Kill:
    """An edge that is killed (SIGKILL) during the run, and then restarted.

    Attributes:
        edge: its name.
        step: the step, counted from 1, at whose end it is killed.
    """

    edge: str
    step: int

    @classmethod
    def read(cls, text: str) -> Kill:
        """Parse EDGE@STEP.

        Raises:
            ConfigError: if the text has another form.
        """
        match = re.fullmatch(r"(.+)@([0-9]{1,9})", text)
        if match is None:
            raise ConfigError("--kill", f"{text!r} is not EDGE@STEP", "For example: edge-0@25.")
        return cls(match[1], int(match[2]))


@dataclass(frozen=True)
class Load:
    """The parameters of a load test.

    Attributes:
        devices: the number of all devices.
        edges: the number of edges, to which the devices are assigned evenly.
        parameters: d, the number of the model's parameters.
        steps: votes of each device; rounded up to whole rounds.
        kill: an edge that is killed during the run; None: no edge.
        hosts: the number of processes with devices, which share a connection to each edge; None:
            each device has its own connection, as on a machine of its own.
    """

    devices: int
    edges: int = 1
    parameters: int = 100_000
    steps: int = 100
    kill: Kill | None = None
    hosts: int | None = None

    @property
    def edge_steps(self) -> int:
        """Steps of a round."""
        return min(self.steps, ROUND_STEPS)

    @property
    def rounds(self) -> int:
        """The number of rounds."""
        return math.ceil(self.steps / self.edge_steps)

    @property
    def processes(self) -> int:
        """The number of processes that run devices: without `hosts`, one per processor."""
        return self.hosts or min(self.devices, core_count())

    def tree(self) -> dict[str, list[str]]:
        """Return edge -> its devices."""
        return {
            f"edge-{q}": [f"device-{i}" for i in range(q, self.devices, self.edges)]
            for q in range(self.edges)
        }

    def config(self) -> Config:
        """Return the configuration of all nodes."""
        edges = [{"name": name, "devices": devices} for name, devices in self.tree().items()]
        quorum = {"heartbeat": HEARTBEAT_S, "step_timeout": 3600.0, "round_timeout": 3600.0}
        algorithm = {"edge_steps": self.edge_steps, "rounds": self.rounds}
        tree = {"name": "loadtest", "edges": edges, "algorithm": algorithm, "quorum": quorum}
        return resolve(make_config(tree))


def plan_of(config: Config, parameters: int) -> Plan:
    """Return the plan of a configuration for a model with `parameters` parameters, no buffers."""
    return make_plan(config, Layout(("w",), ((parameters,),)), 0)


EDGE_DEVICE, CHILD_DEVICE = 75_000, 65_000
"""Measured bytes of memory per device at its edge and in its own process (docs/scale.md). Up to two
copies of the first base come on top."""

PROCESS = 60_000_000
"""Bytes of memory of a process without devices."""

PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")


def check(load: Load) -> None:
    """Check the parameters of a load test, and the resources of this machine.

    Raises:
        ConfigError: if a parameter is invalid, or the machine lacks memory, descriptors or ports.
    """
    if load.edges > load.devices:
        raise ConfigError(
            "--edges",
            f"{plural(load.edges, 'edge')} for {plural(load.devices, 'device')}",
            "Each edge needs a device.",
        )
    if load.processes > load.devices:
        raise ConfigError(
            "--processes",
            f"{load.processes:,} for {plural(load.devices, 'device')}",
            "Each process needs a device.",
        )
    if load.hosts is None:
        _check_descriptors(load)
    _check_memory(load)
    if load.kill is not None:
        _check_kill(load, load.kill)


def _check_kill(load: Load, kill: Kill) -> None:
    names, last = [*load.tree()], load.rounds * load.edge_steps
    if kill.edge not in names:
        there = names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}"
        raise ConfigError("--kill", f"there is no {kill.edge}", f"Known edges: {there}.")
    if not 1 <= kill.step <= last:
        raise ConfigError("--kill", f"there is no step {kill.step}", f"The last step is {last}.")


def _check_descriptors(load: Load) -> None:
    """Each connection needs a descriptor at both ends, and a port at the device's end."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    for what, parts in (("an edge", load.edges), ("a process", load.processes)):
        number = math.ceil(load.devices / parts)
        needed = number + RESERVE
        if soft != resource.RLIM_INFINITY and needed > soft:
            raise ConfigError(
                "--devices",
                f"{plural(number, 'device')} of {what} need {needed:,} descriptors, and a process "
                f"may have {soft:,}",
                f"Raise the limit (`ulimit -Hn` shows the highest), or try {soft - RESERVE:,}"
                f" devices {what}.",
            )
    low, high = map(int, PORTS.read_text(encoding="utf-8").split())
    if (at_edge := math.ceil(load.devices / load.edges)) > high - low:
        raise ConfigError(
            "--devices",
            f"{plural(at_edge, 'device')} of an edge need as many ports of this machine, which has "
            f"{high - low:,} for connections",
            f"Use more --edges, or widen the range in {PORTS}.",
        )


def _check_memory(load: Load) -> None:
    each = EDGE_DEVICE + CHILD_DEVICE + 2 * 4 * load.parameters
    models = model_memory(plan_of(load.config(), load.parameters), "edge")
    fixed = (1 + load.edges + load.processes) * (PROCESS + models)
    needed, (there, _) = fixed + load.devices * each, available_memory()
    if needed > there:
        most = max(0, there - fixed) * load.devices // (needed - fixed)
        hint = f"Use at most {plural(most, 'device')}, or fewer --parameters."
        if most < load.edges:
            hint = "Use fewer --parameters or fewer --edges."
        raise ConfigError(
            "--devices",
            f"{plural(load.devices, 'device')} with a model of "
            f"{plural(load.parameters, 'parameter')} need about {size(needed)} of memory, and "
            f"{size(there)} are available",
            hint,
        )
