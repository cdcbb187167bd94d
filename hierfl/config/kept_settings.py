"""Holds all nodes of a run that an earlier release began to the behaviour of that release.

Only the cloud has the run's stored configuration; nodes that are started by hand read the user's
topology, in which an absent key now means something else. Digests cannot show this difference,
since they must be equal across releases. So a node names the keys that it leaves unset in the
`options` of its `EnvironmentFingerprint`, the cloud names the values that the run keeps, and
parents compare the two.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import get_args

from hierfl.config.boards import list_boards
from hierfl.config.dotted_keys import find_key_section, is_key_unset, replace_config_values
from hierfl.config.environment import UNSET_OPTION, EnvironmentFingerprint
from hierfl.config.formats import (
    INHERITED_READER_KEYS,
    OWN_CODE_FORMAT,
    RUN_FORMAT_VERSION,
    UNNUMBERED_CHANGES,
    get_dotted_value,
    upgrade_config,
)
from hierfl.config.former_keys import FORMER_KEYS
from hierfl.config.schema import Config
from hierfl.config.stored_reading import read_stored_config
from hierfl.errors import ConfigError

_VOTING_KEYS = ("algorithm.zeros", "algorithm.largest_only")

KEPT_KEYS = tuple(sorted({*FORMER_KEYS, *INHERITED_READER_KEYS, *_VOTING_KEYS, "start_matching"}))
"""All keys that the upgrade of a stored configuration can set."""

DERIVED_KEYS = ("privacy.noise_multiplier", "privacy.statistics_noise", "privacy.metrics_noise")
"""The keys that each node computes if they are unset; other releases may compute other values."""


def restore_derived_values(topology: Config, folder: Path) -> Config:
    """Fill the `DERIVED_KEYS` that an unresolved topology leaves unset from the run in a folder."""
    stored = read_stored_config(folder)
    values = {
        key: value
        for key in DERIVED_KEYS
        if is_key_unset(topology, key) and isinstance(value := get_dotted_value(stored, key), float)
    }
    return replace_config_values(topology, values)


def format_derived_options(config: Config) -> str:
    """Return the `--set` options that give a node the `DERIVED_KEYS` of a resolved config."""
    values = {key: getattr(*find_key_section(config, key), None) for key in DERIVED_KEYS}
    return " ".join(f"--set {key}={value}" for key, value in values.items() if value is not None)


def restore_kept_settings(config: Config, folder: Path) -> Config:
    """Fill unset keys with the values of the run in a folder, if an earlier release began it."""
    stored = _read_earlier_values(folder)
    return replace_config_values(
        config, {key: value for key, value in stored.items() if is_key_unset(config, key)}
    )


def format_set_options(config: Config, topology: Config) -> str:
    """Return the `--set` options that give `topology` the kept keys of `config`, or ""."""
    return " ".join(
        f"--set {key}={str(getattr(*find_key_section(config, key))).lower()}"
        for key in KEPT_KEYS
        if is_key_unset(topology, key) and not is_key_unset(config, key)
    )


def list_kept_settings(config: Config, folder: Path) -> dict[str, str]:
    """Return the settings that the cloud keeps of a run that an earlier release began.

    `folder` is the run's folder. The values are texts, by dotted key.
    """
    return {
        key: str(value).lower()
        for key, value in _read_earlier_values(folder).items()
        if getattr(*find_key_section(config, key), None) == value and not is_key_unset(config, key)
    }


def list_unset_settings(
    config: Config, node: str | None = None, has_tokens: bool = False, drops_last: bool = False
) -> dict[str, str]:
    """Return `UNSET_OPTION` for each kept key that a node computes with and leaves unset.

    Args:
        config: the node's configuration.
        node: the node's name; None: any device that is no board.
        has_tokens: whether the device's task is known to predict tokens.
        drops_last: whether the device is known to have a test loader with `drop_last`.
    """
    if config.app is not None:
        return {}
    keys = [*KEPT_KEYS]
    if node in config.tree.clusters or node in list_boards(config.tree):
        keys = [*_VOTING_KEYS]
    elif node in config.tree.children:
        keys = [*_VOTING_KEYS, "algorithm.decay_rule", "algorithm.region_rule"]
    else:
        keys.remove("algorithm.region_rule")
        keys.remove("data.class_order")  # where it matters, the models' fingerprints differ
        if not has_tokens:
            keys.remove("data.token_targets")
        if not drops_last:
            keys.remove("data.short_test_batch")
        if not config.has_device_models:  # then a device continues no model of its own
            keys.remove("start_matching")
    if not _may_select_coordinates(config):
        keys.remove("algorithm.largest_only")
    return {key: UNSET_OPTION for key in keys if is_key_unset(config, key)}


def _may_select_coordinates(config: Config) -> bool:
    """Whether the algorithm or a codec is sparse, or is the user's own."""
    links = [config.downlink, config.uplink, *(node.uplink for *_, node in config.tree.inner)]
    names = [config.algorithm.name, *(link.codec for link in links if link and link.codec)]
    return any(":" in name or name.startswith(("sparse", "topk")) for name in names)


def adopt_reader_settings(config: Config, cloud_fingerprint: str) -> Config:
    """Fill unset reader keys from the cloud's fingerprint, for the model that an edge saves."""
    kept = EnvironmentFingerprint.from_text(cloud_fingerprint).options
    for key in INHERITED_READER_KEYS:
        if key in kept and is_key_unset(config, key):
            section, name = find_key_section(config, key)
            words, _ = get_args(type(section).model_fields[name].annotation)  # Literal | None
            if kept[key] in get_args(words):
                config = replace_config_values(config, {key: kept[key]})
    return config


def _read_earlier_values(folder: Path) -> Mapping[str, object]:
    """Return what a run keeps of an earlier release; {} if the folder has no such run."""
    stored = read_stored_config(folder)
    is_present_format = stored.get("format") in (RUN_FORMAT_VERSION, OWN_CODE_FORMAT)
    keys = [change.key for change in UNNUMBERED_CHANGES] if is_present_format else KEPT_KEYS
    try:
        stored = upgrade_config(stored)
    except ConfigError:  # whoever opens the run reports that
        return {}
    return {key: value for key in keys if (value := get_dotted_value(stored, key))}
