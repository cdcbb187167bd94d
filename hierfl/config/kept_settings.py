"""The settings that a run takes from a stored run or model, where its topology leaves them unset.

With another split, a resumed run would be scored on samples that it has learnt. With another
scaling or other class numbers, its weights would meet other inputs and outputs. With other noise,
its epsilon would be wrong. With another algorithm, its checkpoints would not fit.

Only the cloud has the run's stored configuration; nodes that are started by hand read the user's
topology. So a device names the keys that it leaves unset in the `options` of its
`EnvironmentFingerprint`, the cloud names the values of a run that another release began, and
parents compare the two.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, get_args

from hierfl.config.boards import list_boards
from hierfl.config.dotted_keys import (
    find_key_section,
    flatten_to_dotted_keys,
    is_key_unset,
    replace_config_values,
)
from hierfl.config.environment import UNSET_OPTION, EnvironmentFingerprint
from hierfl.config.schema import Config
from hierfl.config.stored_config import read_run_release, read_stored_config
from hierfl.migrate.former_default import find_former_defaults
from hierfl.raw_config import get_dotted_value
from hierfl.version import __version__

READER_KEYS = (
    "data.class_order",
    "data.dataset.csv.brackets",
    "data.dataset.csv.filling",
    "data.dataset.csv.missing_words",
    "data.dataset.csv.na",
    "data.dataset.csv.rules",
    "data.dataset.sound.padding",
    "data.split",
)
"""How data are read and split. A run that starts from a stored model keeps these keys, too."""

SCREENING_KEY = "data.dataset.csv.screening"
"""This key changes nothing in ordinary tables, so only a device with other tables needs it."""

GLITCHES_KEY = "data.glitches"
"""Likewise, only a device with glitches needs this key."""

KEPT_KEYS = (
    *READER_KEYS,
    "data.constant",
    GLITCHES_KEY,
    SCREENING_KEY,
    "data.token_targets",
    "start_matching",
)
"""The keys that a resumed run keeps."""

ALGORITHM_KEYS = ("algorithm.name", "algorithm.lr", "algorithm.adapt_lr", "downlink.codec")
"""The keys whose defaults follow from the choice of an algorithm."""

DERIVED_KEYS = ("privacy.noise_multiplier", "privacy.statistics_noise", "privacy.metrics_noise")
"""The keys that each node computes if they are unset; other releases may compute other values."""


def inherit_reader_settings(config: Config, folder: Path) -> Config:
    """Fill the unset `READER_KEYS` from a run folder or a model folder, if it is one."""
    return _fill_unset_keys(config, folder, READER_KEYS)


def restore_kept_settings(config: Config, folder: Path) -> Config:
    """Fill the unset `KEPT_KEYS` and the algorithm from the run in a folder, if there is one."""
    return _fill_unset_keys(restore_algorithm(config, folder), folder, KEPT_KEYS)


def restore_algorithm(config: Config, folder: Path) -> Config:
    """Apply `fill_stored_algorithm` to the run in a folder, if there is one."""
    if config.algorithm.is_named:
        return config
    stored = flatten_to_dotted_keys(read_stored_config(folder))
    return fill_stored_algorithm(config, stored, stored.get("release", __version__))


def fill_stored_algorithm(config: Config, stored: Mapping[str, Any], release: str | None) -> Config:
    """Give the `ALGORITHM_KEYS` that a topology does not set the values that a stored run needs.

    Args:
        config: the configuration, resolved or not. It is returned itself if nothing changes.
        stored: the run's settings by dotted key.
        release: the release that began the run; None if it is unknown.
    """
    if config.app is not None:
        return config
    unwritten = {}
    for key in ALGORITHM_KEYS:
        section, name = find_key_section(config, key)
        if not section.is_written(name):
            unwritten[key] = getattr(section, name)
    return replace_config_values(config, find_former_defaults(stored, release, unwritten))


def restore_derived_values(topology: Config, folder: Path) -> Config:
    """Fill the `DERIVED_KEYS` that an unresolved topology leaves unset from the run in a folder."""
    return _fill_unset_keys(topology, folder, DERIVED_KEYS)


def _fill_unset_keys(config: Config, folder: Path, keys: Iterable[str]) -> Config:
    stored = read_stored_config(folder)
    values = {
        key: value
        for key in keys
        if is_key_unset(config, key)
        and isinstance(value := get_dotted_value(stored, key), str | float)
    }
    return replace_config_values(config, values)


def format_derived_options(config: Config) -> str:
    """Return the `--set` options that give a node the `DERIVED_KEYS` of a resolved config."""
    values = {key: getattr(*find_key_section(config, key), None) for key in DERIVED_KEYS}
    return " ".join(f"--set {key}={value}" for key, value in values.items() if value is not None)


def format_set_options(config: Config, topology: Config) -> str:
    """Return the `--set` options that give `topology` the `KEPT_KEYS` of `config`, or "".

    `SCREENING_KEY` and `GLITCHES_KEY` are left out: a device that needs one is told by its parent.
    """
    return " ".join(
        f"--set {key}={getattr(*find_key_section(config, key))}"
        for key in sorted(KEPT_KEYS)
        if key not in (SCREENING_KEY, GLITCHES_KEY)
        and is_key_unset(topology, key)
        and not is_key_unset(config, key)
    )


def list_kept_settings(config: Config, folder: Path) -> dict[str, str]:
    """Return the cloud's set `KEPT_KEYS` if another release began the run in a folder; else {}.

    The values of such a run may come from a migration, and so be missing from its topology.
    """
    if read_run_release(folder) == __version__:
        return {}
    values = {key: getattr(*find_key_section(config, key), None) for key in sorted(KEPT_KEYS)}
    return {key: value for key, value in values.items() if value is not None}


def list_unset_settings(
    config: Config,
    node: str | None = None,
    has_tokens: bool = False,
    has_screened_out: bool = False,
    has_glitches: bool = False,
) -> dict[str, str]:
    """Return `UNSET_OPTION` for each of the `KEPT_KEYS` that a node computes with and leaves unset.

    Args:
        config: the node's configuration.
        node: the node's name; None: any device that is no board.
        has_tokens: whether the device's task is known to predict tokens.
        has_screened_out: see `Data.has_screened_out`.
        has_glitches: see `Data.has_glitches`.
    """
    if config.app is not None or node in config.tree.children or node in list_boards(config.tree):
        return {}
    keys = sorted(KEPT_KEYS)
    keys.remove("data.class_order")  # where it matters, the models' fingerprints differ
    if not has_screened_out:
        keys.remove(SCREENING_KEY)
    if not has_glitches:
        keys.remove(GLITCHES_KEY)
    if not has_tokens:
        keys.remove("data.token_targets")
    if not config.has_device_models:  # then a device continues no model of its own
        keys.remove("start_matching")
    return {key: UNSET_OPTION for key in keys if is_key_unset(config, key)}


def adopt_reader_settings(config: Config, cloud_fingerprint: str) -> Config:
    """Fill the unset `READER_KEYS` and `SCREENING_KEY` from the cloud's fingerprint."""
    kept = EnvironmentFingerprint.from_text(cloud_fingerprint).options
    for key in (*READER_KEYS, SCREENING_KEY):
        if key in kept and is_key_unset(config, key):
            section, name = find_key_section(config, key)
            words, _ = get_args(type(section).model_fields[name].annotation)  # Literal | None
            if kept[key] in get_args(words):
                config = replace_config_values(config, {key: kept[key]})
    return config
