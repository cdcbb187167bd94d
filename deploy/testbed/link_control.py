"""Acts on a running testbed, for `hierfl testbed` and the live page: cuts links, kills nodes."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Literal

from hierfl.config import Config
from hierfl.config.validators import no_such
from hierfl.deploy.testbed.iproute import batch, require
from hierfl.deploy.testbed.registry import Record, kill_inside, running, testbed_name
from hierfl.deploy.testbed.topology import Wiring
from hierfl.errors import ConfigError


def turn(way: Literal["down", "up"], node: str, run: Path | None) -> None:
    """Cut or restore the link between a node and its parent; for the cloud, the links to all edges.

    The port at the switch is set down or up: nothing passes in either direction, and neither end is
    notified.

    Args:
        way: "down" cuts, "up" restores.
        node: the node's name.
        run: the run folder; None if only one testbed runs.

    Raises:
        ConfigError: if there is no such testbed, or no such node in it.
    """
    require()
    print(f"{node}: {_turn(_chosen(run), way, node)}")


def actions(config: Config) -> dict[str, Callable[[str], str]]:
    """Return the page's actions on the testbed that this process has built, or is about to build.

    Each takes a node's name, and returns a message. It raises ConfigError if there is no such node,
    and RunFailed if `ip` fails.
    """
    wiring = Wiring.of(config, testbed_name(os.getpid()))

    def kill(node: str) -> str:
        kill_inside([_known(node, wiring.namespaces)])
        return "was killed"

    return {
        "kill": kill,
        "cut": partial(_turn, wiring, "down"),
        "restore": partial(_turn, wiring, "up"),
    }


def _turn(testbed: Record | Wiring, way: str, node: str) -> str:
    batch("ip", [f"link set {_known(node, testbed.cuts)} {way}"], testbed.switch)
    return "link cut" if way == "down" else "link restored"


def _known(node: str, places: Mapping[str, str]) -> str:
    if node not in places:
        raise no_such("node", node, list(places))
    return places[node]


def _chosen(run: Path | None) -> Record:
    there = running()
    listed = "\n".join(f"--run {record.run}" for record in there)
    if run is not None:
        there = [record for record in there if record.run == str(run.resolve())]
    if len(there) == 1:
        return there[0]
    start = "Start one with `hierfl run --testbed netns`."
    if run is not None:
        hint = f"Running testbeds:\n{listed}" if listed else start
        raise ConfigError("--run", f"no testbed is running in {run}", hint)
    if there:
        raise ConfigError("--run", "several testbeds are running; name one", listed)
    raise ConfigError("", "no testbed is running on this machine", start)
