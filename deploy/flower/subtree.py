"""Builds the topology's `edges` from the subtrees that children report to their parents."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count, islice
from typing import Any

from hierfl.deploy.flower.settings import (
    DiscoverySettings,
)
from hierfl.errors import RunFailed

Subtree = dict[str, Any]


def build_subtree(
    discovery: DiscoverySettings, address: str, children: Mapping[str, Subtree | None]
) -> Subtree:
    """Return an edge's entry in the topology's `edges`; a region's if its children are edges.

    Args:
        discovery: the node's settings.
        address: the address of the node's link.
        children: the subtrees of the node's children by name; None for a device.

    Raises:
        RunFailed: if the node has both devices and edges.
    """
    node = {"name": discovery.node, "address": address}
    edges = [below for below in children.values() if below is not None]
    if not edges:
        return node | _build_device_keys(discovery, list(children))
    if devices := [name for name, below in children.items() if below is None]:
        raise RunFailed(
            f"{discovery.node} has edges and devices: {', '.join(devices)}",
            "Give the devices an edge of their own.",
        )
    return node | build_edge_keys(discovery, edges) | {"rounds": discovery.rounds}


def collect_edge_subtrees(children: Mapping[str, Subtree | None]) -> list[Subtree]:
    """Return the topology's `edges` from the subtrees of the cloud's children.

    Raises:
        RunFailed: if a child of the cloud is a device.
    """
    if devices := [name for name, below in children.items() if below is None]:
        raise RunFailed(
            f"devices at the cloud's SuperLink: {', '.join(devices)}",
            "Only edges connect to the cloud: start them with `hierfl flower up edge`, or set "
            "`superlink` in their node config.",
        )
    return [below for below in children.values() if below is not None]


def build_edge_keys(discovery: DiscoverySettings, edges: list[Subtree]) -> Subtree:
    """Return the topology key `edges` of the cloud or a region, with the edges that may join later.

    If there are such edges, the key `least` (how many edges are required) is the number of present
    edges. An edge that joins later gets as many free device names as the largest present edge has
    devices.
    """
    present = {edge["name"] for edge in edges}
    later = [name for name in discovery.later.replace(",", " ").split() if name not in present]
    if not later:
        return {"edges": edges}
    # One more, because the first name is kept for a device that really has this name.
    numbers = range(1 + _find_max_cluster_size(edges))
    joining = [
        {"name": name, "devices": [f"{name}-{number}" for number in numbers], "least": 1}
        for name in later
    ]
    return {"edges": [*edges, *joining], "least": len(edges)}


def _find_max_cluster_size(edges: list[Subtree]) -> int:
    return max(
        len(edge["devices"]) if "devices" in edge else _find_max_cluster_size(edge["edges"])
        for edge in edges
    )


def _build_device_keys(discovery: DiscoverySettings, names: list[str]) -> Subtree:
    """Return an edge's keys `devices` and `least`, with free names for devices that join later."""
    if not discovery.reserve:
        return {"devices": names}
    numbered = (f"{discovery.node}-{number}" for number in count())
    free = islice((name for name in numbered if name not in names), discovery.reserve)
    return {"devices": [*names, *free], "least": len(names)}
