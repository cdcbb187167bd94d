"""Resolves `app.node_config` into the `context.node_config` of each node of a Flower app."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.quantities import lookup_by_node_pattern
from hierfl.config.schema import Config
from hierfl.config.tree import CLOUD
from hierfl.errors import ConfigError

NodeConfig = dict[str, Any]


class AppNodeConfigs:
    """The node configs of all nodes of a topology.

    A key of `app.node_config` that begins or ends with the name of a device or an edge applies to
    that device, or to the devices below that edge; the nearest one wins. All other keys apply to
    all devices. The ServerApp gets the keys below `cloud`.
    """

    def __init__(self, config: Config) -> None:
        self._tree = config.tree
        self._values = config.app.node_config if config.app else {}
        self._partitions = {name: index for index, name in enumerate(self._tree.devices)}
        self._owners: dict[str, str] = {}
        # The values of the root, which is above all devices, are the common ones.
        self._values_by_owner: dict[str, NodeConfig] = {CLOUD: {}}
        self._individual_keys: set[str] = set()
        names = self._tree.roles.keys() - {CLOUD}
        for dotted_key, value in self._values.items():
            owner, key = _split_owner(dotted_key, names)
            self._owners[dotted_key] = owner
            self._values_by_owner.setdefault(owner, {})[key] = value
            if owner != CLOUD:
                self._individual_keys.add(key)

    def resolve(self, node: str) -> NodeConfig:
        """Return the node config of a device or of the cloud; an edge's node config is empty.

        Raises:
            ConfigError: if the device lacks a key that is given for a name which is not a node.
        """
        if node == CLOUD:
            prefix = f"{CLOUD}."
            own = {
                key.removeprefix(prefix): value
                for key, value in self._values.items()
                if key.startswith(prefix)
            }
            return fill_placeholders(own, {"name": CLOUD})
        if node not in self._partitions:
            return {}
        values: NodeConfig = {
            "partition-id": self._partitions[node],
            "num-partitions": len(self._partitions),
        }
        for owner in self._list_path_from_cloud(node):
            values |= self._values_by_owner.get(owner, {})
        self._refuse_unknown_names(node, values)
        edge = self._tree.parent_of(node)
        return fill_placeholders(
            values, {"name": node, "edge": edge, "partition-id": values["partition-id"]}
        )

    def select_texts(self, node: str) -> dict[str, str]:
        """Return the part of a node's config that may name its data: strings that are not empty."""
        return {
            key: value
            for key, value in self.resolve(node).items()
            if isinstance(value, str) and value and not key.startswith(f"{CLOUD}.")
        }

    def select_values(self, nodes: Iterable[str]) -> NodeConfig:
        """Return `app.node_config` without the keys that apply only to other nodes."""
        owners = {owner for node in nodes for owner in self._list_path_from_cloud(node)}
        return {key: value for key, value in self._values.items() if self._owners[key] in owners}

    def _list_path_from_cloud(self, node: str) -> list[str]:
        if node == CLOUD:
            return [CLOUD]
        return [*self._list_path_from_cloud(self._tree.parent_of(node)), node]

    def _refuse_unknown_names(self, device: str, values: NodeConfig) -> None:
        # A misspelt name looks like any nested key; it shows only in what a device then lacks.
        for missing in sorted(self._individual_keys - values.keys()):
            for key in self._values_by_owner[CLOUD]:
                name = key.removesuffix(f".{missing}").removeprefix(f"{missing}.")
                if name not in (key, CLOUD):
                    raise ConfigError(
                        f"app.node_config.{key}",
                        f"there is no node {name!r}, and {device} gets no {missing!r}",
                        f"Correct the name, or give {device} its own {missing!r}.",
                    )


def drop_foreign_settings(config: Config, nodes: Collection[str]) -> Config:
    """Return a configuration for some nodes, without the others' `app.node_config` and `meter`.

    Both keys may have the passwords of other sites. The cloud keeps all meters, whose gaps it
    reports.
    """
    values: dict[str, Any] = {}
    if config.app is not None:
        values["app.node_config"] = AppNodeConfigs(config).select_values(nodes)
    if config.meter and CLOUD not in nodes:
        used = {lookup_by_node_pattern(config.meter, node) for node in nodes}
        values["meter"] = {key: command for key, command in config.meter.items() if command in used}
    return replace_config_values(config, values) if values else config


def fill_placeholders(values: Mapping[str, Any], fields: Mapping[str, object]) -> NodeConfig:
    """Return a node config with `{FIELD}` replaced in its strings; other braces stay."""
    filled = dict(values)
    for field, replacement in fields.items():
        for key, value in filled.items():
            if isinstance(value, str):
                filled[key] = value.replace(f"{{{field}}}", str(replacement))
    return filled


def _split_owner(dotted_key: str, names: Collection[str]) -> tuple[str, str]:
    """Return the node that a key begins or ends with, or else the cloud, and the remaining key."""
    parts = dotted_key.split(".")
    for length in range(len(parts) - 1, 0, -1):  # longest first, since names can have dots
        for name, rest in ((parts[:length], parts[length:]), (parts[-length:], parts[:-length])):
            if ".".join(name) in names:
                return ".".join(name), ".".join(rest)
    return CLOUD, dotted_key
