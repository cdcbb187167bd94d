"""Finds the devices that are at each edge now: some may have moved, or not have joined yet."""

from __future__ import annotations

from hierfl.cloud.views.state import NodeViewState, RunState
from hierfl.numerics.client_sampling import count_participants


def get_moved_devices(state: RunState) -> dict[str, NodeViewState]:
    """Return the edge of each device that last took part at another edge than its own."""
    return {
        name: state.nodes[node.current_edge]
        for name, node in state.nodes.items()
        if node.current_edge is not None and node.current_edge in state.nodes
    }


def group_devices_by_edge(state: RunState) -> dict[str, list[NodeViewState]]:
    """Return, by edge's name, its own devices that belong to it now, and then its guests."""
    moved = get_moved_devices(state)
    clusters = {}
    for edge in state.edges:
        is_open = edge.name in state.config.tree.least  # its devices need not come
        own = (device for device in edge.children if device.name not in moved)
        clusters[edge.name] = [device for device in own if device.has_joined or not is_open]
    for name, edge in moved.items():
        clusters.setdefault(edge.name, []).append(state.nodes[name])
    return clusters


def count_expected_voters(state: RunState, edge: NodeViewState, devices: int) -> int:
    """Return how many ballots a step should have at an edge that now has this many devices."""
    if not edge.children:  # a device that is its own edge
        return edge.sampled_children
    return count_participants(state.config.algorithm.participation, devices) if devices else 0
