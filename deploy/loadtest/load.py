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
from hierfl.planning.plan import RunPlan, make_plan, resolve_config
from hierfl.preflight.memory import estimate_model_memory
from hierfl.process.file_limits import RESERVED_DESCRIPTORS
from hierfl.process.resources import count_usable_cores, read_available_memory
from hierfl.units import format_bytes, format_count

STEPS_PER_ROUND = 10
"""Steps per round, unless the whole test has fewer."""

HEARTBEAT_TIMEOUT_S = 120.0
"""The heartbeat timeout in seconds; long, because thousands of nodes share one machine's CPUs."""


@dataclass(frozen=True)
class PlannedEdgeKill:
    """An edge that is killed (SIGKILL) during the run, and then restarted.

    Attributes:
        edge: the edge's name.
        step: the step, counted from 1, at whose end it is killed.
    """

    edge: str
    step: int

    @classmethod
    def from_text(cls, text: str) -> PlannedEdgeKill:
        """Parse the option `--kill EDGE@STEP`, such as `edge-0@25`.

        Raises:
            ConfigError: if the text has another form.
        """
        match = re.fullmatch(r"(.+)@([0-9]{1,9})", text)
        if match is None:
            raise ConfigError("--kill", f"{text!r} is not EDGE@STEP", "For example: edge-0@25.")
        return cls(match[1], int(match[2]))


@dataclass(frozen=True)
class LoadTestSettings:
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
    kill: PlannedEdgeKill | None = None
    hosts: int | None = None

    @property
    def edge_steps(self) -> int:
        """The number of steps per round."""
        return min(self.steps, STEPS_PER_ROUND)

    @property
    def rounds(self) -> int:
        """The number of rounds."""
        return math.ceil(self.steps / self.edge_steps)

    @property
    def processes(self) -> int:
        """The number of processes that run devices: `hosts`, or else one per CPU core."""
        return self.hosts or min(self.devices, count_usable_cores())

    def assign_devices(self) -> dict[str, list[str]]:
        """Return the names of each edge's devices in the load test, by edge name."""
        return {
            f"edge-{q}": [f"device-{i}" for i in range(q, self.devices, self.edges)]
            for q in range(self.edges)
        }

    def build_config(self) -> Config:
        """Return the configuration of all nodes."""
        edges = [
            {"name": name, "devices": devices} for name, devices in self.assign_devices().items()
        ]
        quorum = {"heartbeat": HEARTBEAT_TIMEOUT_S, "step_timeout": 3600.0, "round_timeout": 3600.0}
        # The prepared ballots are plain signs.
        algorithm = {"name": "hier-signsgd", "edge_steps": self.edge_steps, "rounds": self.rounds}
        tree = {"name": "loadtest", "edges": edges, "algorithm": algorithm, "quorum": quorum}
        return resolve_config(make_config(tree))


def make_load_test_plan(config: Config, parameters: int) -> RunPlan:
    """Return the `RunPlan` for a dummy model: one vector of `parameters` numbers, no buffers."""
    return make_plan(config, Layout(("w",), ((parameters,),)), 0)


EDGE_BYTES_PER_DEVICE = 75_000
CLIENT_BYTES_PER_DEVICE = 65_000
"""Measured bytes of memory per device at its edge and in its own process (docs/scale.md).

Up to two copies of the first base are needed in addition.
"""

IDLE_PROCESS_BYTES = 60_000_000
"""Bytes of memory of a process without devices."""

PORT_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def check_load_test(load: LoadTestSettings) -> None:
    """Check the parameters of a load test, and the resources of this machine.

    Raises:
        ConfigError: if a parameter is invalid, or the machine lacks memory, descriptors or ports.
    """
    if load.edges > load.devices:
        raise ConfigError(
            "--edges",
            f"{format_count(load.edges, 'edge')} for {format_count(load.devices, 'device')}",
            "Each edge needs a device.",
        )
    if load.processes > load.devices:
        raise ConfigError(
            "--processes",
            f"{load.processes:,} for {format_count(load.devices, 'device')}",
            "Each process needs a device.",
        )
    if load.hosts is None:
        _check_descriptors(load)
    _check_memory(load)
    if load.kill is not None:
        _check_kill(load, load.kill)


def _check_kill(load: LoadTestSettings, kill: PlannedEdgeKill) -> None:
    names = [*load.assign_devices()]
    last = load.rounds * load.edge_steps
    if kill.edge not in names:
        known_edges = names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}"
        raise ConfigError("--kill", f"there is no {kill.edge}", f"Known edges: {known_edges}.")
    if not 1 <= kill.step <= last:
        raise ConfigError("--kill", f"there is no step {kill.step}", f"The last step is {last}.")


def _check_descriptors(load: LoadTestSettings) -> None:
    """Check the limits: a connection needs a descriptor at each end, and a port at the device."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    for what, parts in (("an edge", load.edges), ("a process", load.processes)):
        number = math.ceil(load.devices / parts)
        needed = number + RESERVED_DESCRIPTORS
        if soft != resource.RLIM_INFINITY and needed > soft:
            raise ConfigError(
                "--devices",
                f"{format_count(number, 'device')} of {what} need {needed:,} descriptors, and a "
                f"process may have {soft:,}",
                "Raise the limit (`ulimit -Hn` shows the highest), or try "
                f"{soft - RESERVED_DESCRIPTORS:,} devices {what}.",
            )
    low, high = map(int, PORT_RANGE_FILE.read_text(encoding="utf-8").split())
    if (at_edge := math.ceil(load.devices / load.edges)) > high - low:
        raise ConfigError(
            "--devices",
            f"{format_count(at_edge, 'device')} of an edge need as many ports of this machine, "
            f"which has {high - low:,} for connections",
            f"Use more --edges, or widen the range in {PORT_RANGE_FILE}.",
        )


def _check_memory(load: LoadTestSettings) -> None:
    # The last term is two float32 copies of the first base.
    bytes_per_device = EDGE_BYTES_PER_DEVICE + CLIENT_BYTES_PER_DEVICE + 2 * 4 * load.parameters
    models = estimate_model_memory(
        make_load_test_plan(load.build_config(), load.parameters), "edge"
    )
    fixed = (1 + load.edges + load.processes) * (IDLE_PROCESS_BYTES + models)
    needed = fixed + load.devices * bytes_per_device
    available, _ = read_available_memory()
    if needed > available:
        max_devices = max(0, available - fixed) * load.devices // (needed - fixed)
        hint = f"Use at most {format_count(max_devices, 'device')}, or fewer --parameters."
        if max_devices < load.edges:
            hint = "Use fewer --parameters or fewer --edges."
        raise ConfigError(
            "--devices",
            f"{format_count(load.devices, 'device')} with a model of "
            f"{format_count(load.parameters, 'parameter')} need about {format_bytes(needed)} of "
            f"memory, and {format_bytes(available)} are available",
            hint,
        )
