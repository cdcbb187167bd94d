"""The names and addresses of a testbed."""

from __future__ import annotations

from dataclasses import dataclass

from hierfl.config import CLOUD, Config, Link
from hierfl.errors import ConfigError

UPLINK_INTERFACE = "uplink"
CLUSTER_INTERFACE = "cluster"
"""The names of a node's interfaces: `uplink` to its parent, `cluster` to its children."""

CORE_BRIDGE = "core"
MAX_EDGES = 254
LISTEN_PORT = 4700
"""The port at which all parents of a testbed listen, each at its own IP address."""


@dataclass(frozen=True)
class VethPair:
    """A veth pair between a node and a bridge.

    Attributes:
        node: the node's name.
        interface: the name of the pair's end at the node.
        port: the name of the pair's end at the switch. The first letter is d or e for the link of a
            device or an edge to its parent, p for the connection of a parent to a bridge.
        bridge: the bridge of the port.
        address: the node's IPv4 address at this interface.
        link: the link's rates, delay and loss.
    """

    node: str
    interface: str
    port: str
    bridge: str
    address: str
    link: Link


class NetnsLayout:
    """The network namespaces, veth pairs and addresses that emulate a federation's network.

    Args:
        config: the federation.
        prefix: the prefix of the names of the testbed's namespaces.

    Attributes:
        veth_pairs: the veth pairs of all parents' networks, in the tree's order.
        listen_addresses: configuration key -> listening address, for every parent.
        namespaces: node -> the name of its namespace.
        switch: the namespace of the bridges; no node's namespace can have this name.
        uplink_ports: node -> the port that connects it to its parent; for the cloud, to the edges.

    Raises:
        ConfigError: if the federation has more than `MAX_EDGES` edges.
    """

    def __init__(self, config: Config, prefix: str) -> None:
        tree = config.tree
        addresses = config.addresses()
        if len(addresses) - 1 > MAX_EDGES:
            raise ConfigError("--testbed", f"a testbed has at most {MAX_EDGES} edges")
        self.listen_addresses = {
            key: f"{_make_ip_address(i, 1)}:{LISTEN_PORT}" for i, key in enumerate(addresses)
        }
        self.namespaces = {node: f"{prefix}-{node}" for node in tree.names}
        self.switch = f"{prefix}.switch"
        self.uplink_ports = {edge: f"e{i}" for i, edge in enumerate(tree.children)} | {CLOUD: "p0"}
        self.uplink_ports |= {device: f"d{i}" for i, device in enumerate(tree.devices, start=1)}
        self.veth_pairs: list[VethPair] = []
        for i, (parent, children) in enumerate(tree.children.items()):
            bridge = f"cluster{i}" if i else CORE_BRIDGE
            self.veth_pairs.append(
                VethPair(parent, CLUSTER_INTERFACE, f"p{i}", bridge, _make_ip_address(i, 1), Link())
            )
            for k, child in enumerate(children, start=2):
                link = config.links.of("edge" if child in tree.children else "device", child)
                self.veth_pairs.append(
                    VethPair(
                        child,
                        UPLINK_INTERFACE,
                        self.uplink_ports[child],
                        bridge,
                        _make_ip_address(i, k),
                        link,
                    )
                )


def _make_ip_address(network: int, number: int) -> str:
    return f"10.{network}.{number >> 8}.{number & 255}"
