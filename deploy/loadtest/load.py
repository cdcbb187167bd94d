"""The parameters of a load test, and the configuration of its nodes."""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass
from pathlib import Path

from hierfl.config import Config
from hierfl.config.read import make_config
from hierfl.errors import ConfigError
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import Plan, make_plan, resolve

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

    def edge_names(self) -> list[str]:
        """Return the edges' names."""
        return [f"edge-{q}" for q in range(self.edges)]

    def tree(self) -> dict[str, list[str]]:
        """Return edge -> its devices."""
        return {
            edge: [f"device-{i}" for i in range(q, self.devices, self.edges)]
            for q, edge in enumerate(self.edge_names())
        }

    def config(self) -> Config:
        """Return the configuration of all nodes."""
        edges = [{"name": name, "devices": devices} for name, devices in self.tree().items()]
        quorum = {"heartbeat": HEARTBEAT_S, "step_timeout": 3600.0, "round_timeout": 3600.0}
        algorithm = {"edge_steps": self.edge_steps, "rounds": self.rounds}
        tree = {"name": "loadtest", "edges": edges, "algorithm": algorithm, "quorum": quorum}
        return resolve(make_config(tree))


def write_config(config: Config, file: Path) -> None:
    """Write a configuration as JSON, which is read faster than YAML."""
    file.write_text(config.model_dump_json(), encoding="utf-8")


def read_config(file: Path) -> Config:
    """Undo `write_config`."""
    return make_config(json.loads(file.read_text(encoding="utf-8")))


def plan_of(config: Config, parameters: int) -> Plan:
    """Return the plan of a configuration for a model with `parameters` parameters, no buffers."""
    return make_plan(config, Layout(("w",), ((parameters,),)), 0)
