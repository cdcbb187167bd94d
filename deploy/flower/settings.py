"""The topology of a run on Flower's engine: the keys of its run config, and the nodes found.

A topology's key has its dotted name (`algorithm.rounds`); "" means null. All sections of a topology
can be in the key `topology`, as a text of YAML.

No file lists the nodes. Each parent learns its children from them, up to the cloud: a device
reports its name, an edge or a region its `Subtree`, an item of the topology's `edges`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from itertools import count, islice
from typing import Any

from hierfl.config import Config, make_config
from hierfl.config.read import parse_yaml
from hierfl.errors import ConfigError, RunFailed

Value = bool | float | int | str


@dataclass(frozen=True)
class DiscoverySettings:
    """How the nodes of a run are discovered.

    Attributes:
        tier: "cloud"; "edge" where an edge has submitted the app to its own SuperLink.
        edges: the least number of edges that the cloud waits for.
        devices: the least number of devices of all edges together; at an edge or a region, the
            number of children to wait for.
        wait: seconds to wait.
        link: "stream": votes travel over hierfl's own links; "flower": in Flower messages.
        link_address: the listening address of this tier's link.
        later: the names of edges that can join later, separated by commas.
        out: the run folder at the cloud; "": runs/NAME-TIME.
        certs: the folder of this node's certificates; "": plain text.
        upstream: the address of the cloud's link or, with `link = "flower"`, the id of the cloud's
            run. This key and those below are set by the app itself.
        token: the secret of that link.
        node: the edge's name.
        parent: the name of its parent.
        rounds: see `Edge.rounds` in the topology.
        reserve: the number of free names for devices that join later.
        config: the configuration of a run that has started, YAML.
    """

    tier: str
    edges: int
    devices: int
    wait: float
    link: str
    link_address: str
    later: str
    out: str
    certs: str
    upstream: str
    token: str
    node: str
    parent: str
    rounds: int
    reserve: int
    config: str


_TREES = (
    "algorithm.options",
    "algorithm.rates",
    "data.augment",
    "data.dataset",
    "data.homes",
    "data.transforms",
    "model",
)  # Flower's config has no nested mappings and lists: these values are texts of YAML
WHOLE = "topology"
"""The key with a text of YAML, which takes precedence over keys with dotted names."""

_ELSEWHERE = {
    "edges": "the nodes are found",
    "cloud": "set link-address",
    "security": "set certs and security.insecure",
    "runtime": "each node is a process",
    "hosts": "each device is a process",
    "machines": "the nodes are found",
    "app": "this is a Flower app itself",
    "repeat": "each `flwr run` is one run",
    "proxy": "links are direct",
}
"""The keys of a topology that have no place in `topology`, and why."""

_OF_NODES = ("device", "faults", "reach", "links")
"""The keys that can have names of nodes."""

_OWN = {field.name.replace("_", "-"): field for field in fields(DiscoverySettings)}


def gathering(run_config: Mapping[str, Value]) -> DiscoverySettings:
    """Return the keys about the discovery of nodes.

    Raises:
        ConfigError: if a key is missing or has a wrong type.
    """
    values: dict[str, Any] = {}
    for key, field in _OWN.items():
        if key not in run_config:
            raise ConfigError(
                key, "the run config lacks this key", "Copy [tool.flwr.app.config] from hierfl's "
                "pyproject.toml to the app's."
            )  # fmt: skip
        value: Any = run_config[key]
        if field.type == "float" and isinstance(value, int):
            value = float(value)
        if type(value).__name__ != field.type:
            raise ConfigError(key, f"should be of type {field.type}, got {value!r}")
        values[field.name] = value
    if values["link"] not in ("stream", "flower"):
        raise ConfigError("link", f"should be stream or flower, got {values['link']!r}")
    return DiscoverySettings(**values)


def check(run_config: Mapping[str, Value]) -> None:
    """Check the topology's keys as far as that is possible before the nodes are known.

    Raises:
        ConfigError: if a key or a value is wrong.
    """
    tree = _tree(run_config)
    for key in _OF_NODES:
        tree.pop(key, None)
    tree.get("data", {}).pop("homes", None)
    make_config(tree | {"edges": [{"name": "edge", "devices": ["device"]}]}, _SOURCE)


def topology(run_config: Mapping[str, Value], nodes: Mapping[str, Any]) -> Config:
    """Return the configuration of the run config's keys and these nodes.

    Args:
        run_config: flat, with dotted keys.
        nodes: the keys `cloud`, `edges` and `security`.

    Raises:
        ConfigError: if a key or a value is wrong.
    """
    return make_config(_tree(run_config) | dict(nodes), _SOURCE)


_SOURCE = "the run config"


def _tree(run_config: Mapping[str, Value]) -> dict[str, Any]:
    """Return the keys of a topology, nested."""
    tree: dict[str, Any] = {}
    for key, value in run_config.items():
        if key not in (*_OWN, WHOLE) and value != "":
            *path, last = key.split(".")
            place = tree
            for step in path:
                place = place.setdefault(step, {})
            place[last] = parse_yaml(str(value), key) if key in _TREES else value
    given = parse_yaml(str(run_config.get(WHOLE, "")), WHOLE) or {}
    if not isinstance(given, dict):
        raise ConfigError(WHOLE, f"should be keys of a topology, got {given!r:.80}")
    for key in _ELSEWHERE.keys() & given.keys():
        raise ConfigError(f"{WHOLE}: {key}", f"cannot be set here: {_ELSEWHERE[key]}")
    return _over(tree, given)


def _over(tree: dict[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a tree in which the leaves of another replace its own."""
    result = dict(tree)
    for key, value in given.items():
        old = tree.get(key)
        if isinstance(old, dict) and isinstance(value, dict):
            value = _over(old, value)  # noqa: PLW2901
        result[key] = value
    return result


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
