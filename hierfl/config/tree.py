"""The tree of a federation's nodes, with lookups of parents, children and roles."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, NamedTuple

from hierfl.config.nodes import ANY_DEVICE_COUNT, Cloud, Edge, is_device_count, make_device_names
from hierfl.config.validators import make_unknown_node_error, make_validation_error
from hierfl.limits import MAX_DEVICES
from hierfl.units import format_count


def check_device_count(edges: Any) -> Any:
    """Return the raw section `edges`; refuse too many devices before their names are generated."""
    if (count := _count_devices(edges)) > MAX_DEVICES:
        raise make_validation_error(
            f"should have at most {MAX_DEVICES:,} devices, the limit, but has {count:,}"
        )
    return edges


def _count_devices(edges: Any) -> int:
    """Return the number of devices below edges that are not validated yet."""
    count = 0
    for edge in edges if isinstance(edges, list | tuple) else ():
        keys = dict(edge) if isinstance(edge, dict | Edge) else {}
        devices = keys.get("devices")
        if isinstance(devices, list | tuple):
            count += len(devices)
        elif devices == "any":
            count += ANY_DEVICE_COUNT
        elif is_device_count(devices):
            count += devices
        count += _count_devices(keys.get("edges"))
    return count


CLOUD = "cloud"

Role = Literal["cloud", "edge", "device"]


class InnerNode(NamedTuple):
    """An edge or a region, and its position in the tree.

    Attributes:
        key: the node's dotted key in the topology, such as edges.0 or edges.1.edges.0.
        parent: the name of the node's parent.
        rounds: the number of rounds that the node runs in each round of the cloud.
        node: the node's section of the topology.
    """

    key: str
    parent: str
    rounds: int
    node: Edge


def _walk_inner_nodes(
    edges: Sequence[Edge], parent: str = CLOUD, rounds: int = 1, prefix: str = ""
) -> Iterator[InnerNode]:
    for i, node in enumerate(edges):
        key = f"{prefix}edges.{i}"
        yield InnerNode(key, parent, rounds, node)
        yield from _walk_inner_nodes(node.edges, node.name, rounds * node.rounds, f"{key}.")


@dataclass(frozen=True)
class Tree:
    """The nodes of a federation, in the order of the configuration file.

    Attributes:
        edges: the cloud's children.
        cloud: the section `cloud`.
    """

    edges: tuple[Edge, ...]
    cloud: Cloud

    @cached_property
    def inner(self) -> tuple[InnerNode, ...]:
        """All edges and regions, a region before the nodes below it."""
        return tuple(_walk_inner_nodes(self.edges))

    @property
    def has_regions(self) -> bool:
        """Whether there are regions between the cloud and edges."""
        return any(edge.edges for edge in self.edges)

    @cached_property
    def clusters(self) -> Mapping[str, tuple[str, ...]]:
        """The names of each edge's devices, by edge name."""
        return {node.name: node.devices for *_, node in self.inner if not node.edges}

    @cached_property
    def least(self) -> Mapping[str, int]:
        """The number of children that are started, for each node whose other children may join."""
        nodes: dict[str, Cloud | Edge] = {
            CLOUD: self.cloud,
            **{node.name: node for *_, node in self.inner},
        }
        return {name: node.least for name, node in nodes.items() if node.least}

    @cached_property
    def minimums(self) -> Mapping[str, int]:
        """The value of `min_devices` or `min_edges` of each node that has one."""
        inner = {node.name: node.min_devices or node.min_edges for *_, node in self.inner}
        values = {CLOUD: self.cloud.min_edges, **inner}
        return {name: value for name, value in values.items() if value}

    @cached_property
    def min_children(self) -> Mapping[str, int]:
        """The number of children that a node needs, for each node that can do without some."""
        return {**self.least, **self.minimums}

    @cached_property
    def spare_names(self) -> frozenset[str]:
        """The generated names of devices that may join; these names may stay unused."""
        return frozenset(
            name
            for edge, devices in self.clusters.items()
            if edge in self.least and devices == make_device_names(edge, len(devices))
            for name in devices[self.least[edge] :]
        )

    @cached_property
    def later(self) -> frozenset[str]:
        """The nodes that `hierfl run` does not start, because of `least`; they may join later."""
        found: set[str] = set()
        for parent, children in self.children.items():  # parents before their children
            first = 0 if parent in found else self.least.get(parent, len(children))
            found.update(children[first:])
        return frozenset(found)

    @cached_property
    def devices(self) -> list[str]:
        """The names of all devices."""
        return [name for edge, devices in self.clusters.items() for name in devices or (edge,)]

    @cached_property
    def children(self) -> Mapping[str, tuple[str, ...]]:
        """The children of the cloud, of each region and of each edge."""
        below = {
            node.name: node.devices or tuple(edge.name for edge in node.edges)
            for *_, node in self.inner
            if not node.is_device
        }
        return {CLOUD: tuple(edge.name for edge in self.edges), **below}

    @cached_property
    def roles(self) -> Mapping[str, Role]:
        """The role of each node: the cloud, then all edges and regions, then all devices."""
        inner: dict[str, Role] = dict.fromkeys(self.children, "edge")
        return {**inner, CLOUD: "cloud", **dict.fromkeys(self.devices, "device")}

    @property
    def names(self) -> list[str]:
        """The names of all nodes, each edge before its devices."""
        return [CLOUD, *(name for *_, node in self.inner for name in (node.name, *node.devices))]

    @cached_property
    def _parents(self) -> Mapping[str, str]:
        return {child: node for node, children in self.children.items() for child in children}

    @property
    def shape(self) -> tuple[str, ...]:
        """The size of the tree as texts, such as ("2 edges", "6 devices"); "0 edges" is omitted."""
        edges = sum(bool(devices) for devices in self.clusters.values())
        return (
            *([format_count(edges, "edge")] if edges else []),
            format_count(len(self.devices), "device"),
        )

    def parent_of(self, name: str) -> str:
        """Return the node that `name` connects to.

        Raises:
            ConfigError: if no device, edge or region has this name.
        """
        if name not in self._parents:
            raise make_unknown_node_error("device or edge", name, list(self._parents))
        return self._parents[name]

    def is_within(self, name: str, top: str) -> bool:
        """Return whether `name` is an edge or a region, and is `top` or below it."""
        if name not in self.children:
            return False
        while name != top and name in self._parents:
            name = self._parents[name]
        return name == top

    def find(self, name: str) -> InnerNode:
        """Return an edge or a region by its name.

        Raises:
            ConfigError: if no edge or region has this name.
        """
        found = next((inner for inner in self.inner if inner.node.name == name), None)
        if found is None:
            raise make_unknown_node_error("edge", name, [inner.node.name for inner in self.inner])
        return found

    def key_of(self, parent: str) -> str:
        """Return the dotted key of the section of the cloud, of a region or of an edge."""
        return CLOUD if parent == CLOUD else self.find(parent).key

    def tier_of(self, name: str) -> Literal["device", "edge", "region"]:
        """Return the tier of a node below the cloud."""
        if self.roles[name] == "device":
            return "device"
        return "region" if self.find(name).node.edges else "edge"

    def below(self, name: str) -> list[InnerNode]:
        """Return an edge or a region, and all edges and regions below it."""
        key = self.find(name).key
        return [inner for inner in self.inner if f"{inner.key}.".startswith(f"{key}.")]

    def names_below(self, name: str) -> list[str]:
        """Return the names of all nodes below a node, each edge before its devices."""
        return [
            below
            for child in self.children.get(name, ())
            for below in (child, *self.names_below(child))
        ]

    def devices_below(self, name: str) -> int:
        """Return the number of devices of an edge, or of all edges below a region."""
        return sum(len(inner.node.devices) for inner in self.below(name))

    @property
    def most_rounds(self) -> int:
        """The maximum number of rounds that an edge runs in one round of the cloud."""
        return max(inner.rounds for inner in self.inner if not inner.node.edges)
