"""Which edges a device may use with `failover` or `mobility`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from hierfl.config.boards import list_boards
from hierfl.config.schema import Config


class EdgeReach:
    """The edges that each device may use, and the devices that each edge admits.

    A device can move only between edges with the same parent, since only these hold the same model
    at a round's start. Without `failover` and `mobility`, a device has only its own edge, and
    so has a board, whose gateway runs beside that edge.

    Args:
        config: the federation's configuration.
    """

    def __init__(self, config: Config) -> None:
        self._tree = config.tree
        self._allowed_edges = config.allowed_edges
        self._moves_devices = config.moves_devices
        self._boards = frozenset(list_boards(config.tree))
        self._guests: dict[str, tuple[str, ...]] = {}

    def list_edges(self, device: str) -> tuple[str, ...]:
        """Return the edges that a device may use, in the order in which it tries them.

        The device's own edge is first. The others are its `allowed_edges`, or else all edges with
        the same parent, beginning with the next one in the topology.
        """
        own_edge = self._tree.parent_of(device)
        if not self._moves_devices or device in self._boards:
            return (own_edge,)
        if device not in self._allowed_edges:
            return self._neighbours[own_edge]
        return tuple(dict.fromkeys((own_edge, *self._allowed_edges[device])))

    def list_guests(self, edge: str) -> tuple[str, ...]:
        """Return the devices of other edges that may use this edge, in the topology's order."""
        if not self._moves_devices or edge not in self._tree.clusters:
            return ()
        if edge not in self._guests:
            self._guests[edge] = tuple(
                device
                for other_edge, devices in self._tree.clusters.items()
                for device in devices
                if other_edge != edge and edge in self.list_edges(device)
            )
        return self._guests[edge]

    def list_child_edges(self, parent: str) -> list[str]:
        """Return the children of the cloud or a region that have devices of their own."""
        return [child for child in self._tree.children[parent] if child in self._tree.clusters]

    @cached_property
    def _neighbours(self) -> Mapping[str, tuple[str, ...]]:
        """Each edge, followed by the other edges of its parent."""
        neighbours = {}
        for parent in self._tree.children:
            edges = self.list_child_edges(parent)
            for index, edge in enumerate(edges):
                neighbours[edge] = (*edges[index:], *edges[:index])
        return neighbours
