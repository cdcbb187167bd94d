"""Makes a run that continues from a stored run or model read and split data the same way."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from hierfl.config.dotted_keys import is_key_unset, replace_config_values
from hierfl.config.formats import (
    INHERITED_READER_KEYS,
    READER_CHANGES_BY_FORMAT,
    RESUMED_RUN_KEYS,
    UNNUMBERED_CHANGES,
    RawConfig,
    convert_model_header,
    get_dotted_value,
    may_have_own_loader,
    upgrade_config,
)
from hierfl.config.paths import resolve_model_file
from hierfl.config.schema import Config
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.version import __version__


def inherit_reader_settings(config: Config, folder: Path, resumes: bool = False) -> Config:
    """Fill unset data-reading options from an earlier run, so that files are read the same way.

    Args:
        config: the configuration of the run that continues.
        folder: a run folder or a model folder. Nothing changes if it is neither, or is damaged.
        resumes: whether the stored run itself is resumed, which also keeps its `RESUMED_RUN_KEYS`.
    """
    try:
        stored = upgrade_config(read_stored_config(folder))
    except ConfigError:
        return config
    keys = (*INHERITED_READER_KEYS, *(RESUMED_RUN_KEYS if resumes else ()))
    kept = {key: get_dotted_value(stored, key) for key in keys if is_key_unset(config, key)}
    return replace_config_values(
        config, {key: value for key, value in kept.items() if value is not None}
    )


def describe_release_changes(folder: Path) -> str:
    """Describe which release made a run, and how its readers differed; "" for this release."""
    stored = read_stored_config(folder)
    release = stored.get("release", "0.1.0")
    number = stored.get("format", 1)
    if not stored or release == __version__:
        return ""
    changes = "; ".join(text for since, text in READER_CHANGES_BY_FORMAT.items() if number < since)
    return (
        f"hierfl {release} created this run, but the installed version is {__version__}"
        + (f", in which {changes}" if changes else "")
        + f". If the data are unchanged, replay it with hierfl {release}."
    )


def read_stored_config(folder: Path) -> RawConfig:
    """Return the raw configuration in a run folder or model folder; {} if there is none."""
    tree: object = None
    run = folder / RunFiles.CONFIG
    model = folder / RunFiles.DESCRIPTION
    with suppress(OSError, ValueError, KeyError, TypeError, yaml.YAMLError):
        if model.exists() and not run.exists():
            tree = convert_model_header(json.loads(model.read_bytes()))
        else:
            tree = yaml.safe_load(run.read_bytes())
    return follow_last_model(tree, folder) if isinstance(tree, dict) else {}


def follow_last_model(tree: Mapping[str, Any], folder: Path) -> RawConfig:
    """Return a configuration with null for each of the `UNNUMBERED_CHANGES` that its run has made.

    The release with such a change continued an earlier run in the new way, but left its
    configuration as it was. So the run's last model decides: later releases mark a model whose run
    keeps the former behaviour.
    """
    with suppress(OSError, ValueError, KeyError, TypeError):
        implied = [change for change in UNNUMBERED_CHANGES if change.is_implied_by(tree)]
        if implied and may_have_own_loader(tree):
            model = json.loads(resolve_model_file(folder).with_suffix(".json").read_bytes())
            made = {change.name: None for change in implied if not change.is_implied_by(model)}
            return {**tree, "data": made | tree["data"]}
    return dict(tree)
