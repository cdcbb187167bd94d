"""The topology of a run on Flower's engine: the keys of its run config, and the nodes found.

A topology's key has its dotted name (`algorithm.rounds`); "" means null. All sections of a topology
can also be given in the key `topology`, as YAML text.

No file lists the nodes. Children report to their parents, up to the cloud: a device
reports its name, an edge or a region its `Subtree`, an item of the topology's `edges`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

from hierfl.config import Config, make_config
from hierfl.config.conflicts import list_refused_keys
from hierfl.config.features import RunMode
from hierfl.config.read import parse_yaml
from hierfl.errors import ConfigError

RunConfigValue = bool | float | int | str


@dataclass(frozen=True)
class DiscoverySettings:
    """The keys of Flower's run config that control how the nodes of a run are discovered.

    Attributes:
        tier: "cloud"; "edge" where an edge has submitted the app to its own SuperLink.
        edges: the minimum number of edges that the cloud waits for.
        devices: the minimum number of devices of all edges together; at an edge or a region, the
            number of children to wait for.
        wait: seconds to wait for the nodes.
        link: "stream": votes travel over hierfl's own links; "flower": in Flower messages.
        link_address: the listening address of this tier's link.
        later: the names of edges that can join later, separated by commas.
        out: the run folder at the cloud; "": runs/NAME-TIME.
        certs: the folder of this node's certificates; "": plain text.
        upstream: the address of the cloud's link or, with `link = "flower"`, the id of the cloud's
            run. This key and those below are set by the app itself.
        token: the secret that admits the edge to its parent's link.
        node: the edge's name.
        parent: the name of the edge's parent.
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


_YAML_VALUED_KEYS = (
    "algorithm.batch_size",
    "algorithm.options",
    "algorithm.lr_factors",
    "data.augment",
    "data.dataset",
    "data.homes",
    "data.transforms",
    "model",
)  # Flower's config has no nested mappings and lists: these values are YAML text
TOPOLOGY_KEY = "topology"
"""The run config key that holds a topology as YAML text; it overrides the dotted keys."""

_FORBIDDEN_TOPOLOGY_KEYS = {
    "edges": "the nodes are discovered on the SuperLink",
    "cloud": "set link-address; only cloud.strategy belongs here",
    "security": "set certs and security.insecure",
    "runtime": "each node is a process",
    "machines": "the nodes are discovered on the SuperLink",
    "proxy": "links are direct",
    **list_refused_keys(RunMode.ENGINE),
}
"""The topology keys that cannot be set in the run config's `topology`, with the reason."""

_KEYS_WITH_NODE_NAMES = ("device", "threads", "faults", "allowed_edges", "links")
"""Topology keys that can name nodes, and so cannot be checked before the discovery."""

_DISCOVERY_FIELDS = {field.name.replace("_", "-"): field for field in fields(DiscoverySettings)}


def read_discovery_settings(run_config: Mapping[str, RunConfigValue]) -> DiscoverySettings:
    """Read the discovery settings from Flower's run config.

    Raises:
        ConfigError: if a key is missing or has a wrong type.
    """
    values: dict[str, Any] = {}
    for key, field in _DISCOVERY_FIELDS.items():
        if key not in run_config:
            raise ConfigError(
                key,
                "the run config lacks this key",
                "Copy [tool.flwr.app.config] from hierfl's pyproject.toml to the app's.",
            )
        value: Any = run_config[key]
        # With postponed annotations, `field.type` is the name of the type.
        if field.type == "float" and isinstance(value, int):
            value = float(value)
        if type(value).__name__ != field.type:
            raise ConfigError(key, f"should be of type {field.type}, got {value!r}")
        values[field.name] = value
    if values["link"] not in ("stream", "flower"):
        raise ConfigError("link", f"should be stream or flower, got {values['link']!r}")
    return DiscoverySettings(**values)


def check_run_config(run_config: Mapping[str, RunConfigValue]) -> None:
    """Validate the topology settings in Flower's run config, except those that name nodes.

    Raises:
        ConfigError: if a key or a value is wrong.
    """
    tree = _nest_topology_keys(run_config)
    for key in _KEYS_WITH_NODE_NAMES:
        tree.pop(key, None)
    tree.get("data", {}).pop("homes", None)
    if isinstance(tree.get("algorithm", {}).get("batch_size"), dict):
        del tree["algorithm"]["batch_size"]
    make_config(tree | {"edges": [{"name": "edge", "devices": ["device"]}]}, _CONFIG_SOURCE_NAME)


def build_topology(run_config: Mapping[str, RunConfigValue], nodes: Mapping[str, Any]) -> Config:
    """Build the topology from the run config and the discovered nodes.

    Args:
        run_config: flat, with dotted keys.
        nodes: the keys `cloud`, `edges` and `security`.

    Raises:
        ConfigError: if a key or a value is wrong.
    """
    tree = _nest_topology_keys(run_config)
    cloud = tree.get("cloud", {}) | nodes.get("cloud", {})
    return make_config({**tree, **nodes, "cloud": cloud}, _CONFIG_SOURCE_NAME)


_CONFIG_SOURCE_NAME = "the run config"


def _nest_topology_keys(run_config: Mapping[str, RunConfigValue]) -> dict[str, Any]:
    """Turn the run config's dotted keys and its YAML `topology` into one nested mapping."""
    tree: dict[str, Any] = {}
    for key, value in run_config.items():
        if key not in (*_DISCOVERY_FIELDS, TOPOLOGY_KEY) and value != "":
            *path, last = key.split(".")
            section = tree
            for step in path:
                section = section.setdefault(step, {})
            section[last] = parse_yaml(str(value), key) if key in _YAML_VALUED_KEYS else value
    given = parse_yaml(str(run_config.get(TOPOLOGY_KEY, "")), TOPOLOGY_KEY) or {}
    if not isinstance(given, dict):
        raise ConfigError(TOPOLOGY_KEY, f"should be keys of a topology, got {given!r:.80}")
    has_only_strategy = isinstance(given.get("cloud"), dict) and [*given["cloud"]] == ["strategy"]
    refused = [
        f"{TOPOLOGY_KEY}: {key}: cannot be set here: {reason}"
        for key, reason in _FORBIDDEN_TOPOLOGY_KEYS.items()
        if key in given and not (key == "cloud" and has_only_strategy)
    ]
    if refused:
        raise ConfigError("", "\n".join(refused))
    return _deep_merge(tree, given)


def _deep_merge(tree: dict[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merge nested mappings recursively; values of `overrides` win."""
    result = dict(tree)
    for key, value in overrides.items():
        old = tree.get(key)
        if isinstance(old, dict) and isinstance(value, dict):
            value = _deep_merge(old, value)  # noqa: PLW2901
        result[key] = value
    return result
