"""The part of the topology below a node, as the node reports it to its parent.

On Flower's engine no file lists the nodes. Each parent learns its children from them, up to the
cloud: a device reports its name, an edge or a region an item of the topology's `edges`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import count, islice
from typing import Any

from hierfl.deploy.flower.settings import DiscoverySettings
from hierfl.errors import RunFailed
from hierfl.link import link_pb2 as pb

Subtree = dict[str, Any]


def subtree(
    own: DiscoverySettings, address: str, children: Mapping[str, Subtree | None]
) -> Subtree:
    """Return the item of `edges` for an edge, or for a region if its children are edges.

    Args:
        own: the node's settings.
        address: the address of its link.
        children: the subtrees of its children by name; None for a device.

    Raises:
        RunFailed: if it has both devices and edges.
    """
    node = {"name": own.node, "address": address}
    edges = [below for below in children.values() if below is not None]
    if not edges:
        return node | _devices(own, list(children))
    if devices := [name for name, below in children.items() if below is None]:
        raise RunFailed(
            f"{own.node} has edges and devices: {', '.join(devices)}",
            "Give the devices an edge of their own.",
        )
    return node | edges_below(own, edges) | {"rounds": own.rounds}


def reported(entries: Sequence[pb.Entry]) -> dict[str, Subtree | None]:
    """Return the subtrees that children have reported, by name; None for a device.

    Raises:
        RunFailed: if one is malformed.
    """
    found: dict[str, Subtree | None] = {}
    for entry in entries:
        try:
            found[entry.name] = json.loads(entry.subtree) if entry.subtree else None
        except ValueError:
            raise RunFailed(f"{entry.name} has sent no valid list of its devices") from None
    return found


def edges_of(children: Mapping[str, Subtree | None]) -> list[Subtree]:
    """Return the topology's `edges` from the subtrees of the cloud's children.

    Raises:
        RunFailed: if one of them is a device.
    """
    if devices := [name for name, below in children.items() if below is None]:
        raise RunFailed(
            f"devices at the cloud's SuperLink: {', '.join(devices)}",
            "Only edges connect to the cloud: start them with `hierfl flower up edge`, or set "
            "`superlink` in their node config.",
        )
    return [below for below in children.values() if below is not None]


def edges_below(own: DiscoverySettings, edges: list[Subtree]) -> Subtree:
    """Return the keys `edges` and `least` of the cloud or a region.

    To an edge that joins later, as many devices can connect as the largest of the others has.
    """
    here = {edge["name"] for edge in edges}
    later = [name for name in own.later.replace(",", " ").split() if name not in here]
    if not later:
        return {"edges": edges}
    numbers = range(1 + _most_devices(edges))  # the first is for a device that has this name
    joining = [
        {"name": name, "devices": [f"{name}-{number}" for number in numbers], "least": 1}
        for name in later
    ]
    return {"edges": [*edges, *joining], "least": len(edges)}


def _most_devices(edges: list[Subtree]) -> int:
    return max(
        len(edge["devices"]) if "devices" in edge else _most_devices(edge["edges"])
        for edge in edges
    )


def _devices(own: DiscoverySettings, names: list[str]) -> Subtree:
    """Return the devices of an edge, with free names for those that join later."""
    if not own.reserve:
        return {"devices": names}
    numbered = (f"{own.node}-{number}" for number in count())
    free = islice((name for name in numbered if name not in names), own.reserve)
    return {"devices": [*names, *free], "least": len(names)}
