"""The names and addresses of a testbed."""

from __future__ import annotations

from dataclasses import dataclass

from hierfl.config import CLOUD, Config, Link
from hierfl.errors import ConfigError

UPLINK, CLUSTER = "uplink", "cluster"
"""Interfaces: a node's to its parent; an edge's or the cloud's to its children."""

CORE = "core"
MOST_EDGES = 254
LISTENS_AT = 4700
"""The port of every parent; each has its own address."""


@dataclass(frozen=True)
class Wire:
    """A veth pair between a node and a bridge.

    Attributes:
        node: the node's name.
        interface: its end at the node.
        port: its end at the switch. The first letter is d or e for the link of a device or an edge
            to its parent, p for the connection of a parent to a bridge.
        bridge: the bridge of the port.
        address: the node's IPv4 address at this interface.
        link: its rates, delay and loss.
    """

    node: str
    interface: str
    port: str
    bridge: str
    address: str
    link: Link


class Wiring:
    """All namespaces, wires and addresses of a federation's testbed.

    Args:
        config: the federation.
        prefix: the prefix of the names of its namespaces.

    Attributes:
        wires: those of each parent's network, in the tree's order.
        listens: configuration key -> listening address, for every parent.
        namespaces: node -> the name of its namespace.
        switch: the namespace of the bridges; no node's namespace can have this name.
        cuts: node -> the port that connects it to its parent; for the cloud, to the edges.

    Raises:
        ConfigError: if it has too many edges.
    """

    def __init__(self, config: Config, prefix: str) -> None:
        tree, places = config.tree, config.addresses()
        if len(places) - 1 > MOST_EDGES:
            raise ConfigError("--testbed", f"a testbed has at most {MOST_EDGES} edges")
        self.listens = {key: f"{_host(i, 1)}:{LISTENS_AT}" for i, key in enumerate(places)}
        self.namespaces = {node: f"{prefix}-{node}" for node in tree.names}
        self.switch = f"{prefix}.switch"
        self.cuts = {edge: f"e{i}" for i, edge in enumerate(tree.children)} | {CLOUD: "p0"}
        self.cuts |= {device: f"d{i}" for i, device in enumerate(tree.devices, start=1)}
        self.wires: list[Wire] = []
        for i, (parent, children) in enumerate(tree.children.items()):
            bridge = f"cluster{i}" if i else CORE
            self.wires.append(Wire(parent, CLUSTER, f"p{i}", bridge, _host(i, 1), Link()))
            for k, child in enumerate(children, start=2):
                link = config.links.of("edge" if child in tree.children else "device", child)
                self.wires.append(Wire(child, UPLINK, self.cuts[child], bridge, _host(i, k), link))


def _host(network: int, number: int) -> str:
    return f"10.{network}.{number >> 8}.{number & 255}"
