"""Configurations without their secrets, and files that protect them; see `hierfl.redaction`."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.nodes import STRATEGY_KEY
from hierfl.config.schema import Config
from hierfl.redaction import hide_value_secrets

PRIVATE_FILE_MODE = 0o600


def has_secrets(config: Config) -> bool:
    """Return whether a configuration has a value that other users must not read."""
    plain = config.model_dump(mode="json")
    return bool(hide_value_secrets("", plain) != plain)


def choose_file_mode(config: Config) -> int:
    """Return the permissions of a new file with a configuration, before the umask is applied."""
    return PRIVATE_FILE_MODE if has_secrets(config) else 0o666


def protect_topology_file(config: Config, file: Path) -> None:
    """Make an existing file private if the configuration has secrets, and if this user owns it."""
    if has_secrets(config) and file.is_file():
        with suppress(OSError):
            file.chmod(PRIVATE_FILE_MODE)


def write_topology_file(config: Config, file: Path, text: str) -> None:
    """Write the YAML of a configuration in place; with secrets, only its owner can read it.

    Raises:
        OSError: if the file cannot be written.
    """
    mode = choose_file_mode(config)
    protect_topology_file(config, file)
    with open(
        file, "w", encoding="utf-8", opener=lambda path, flags: os.open(path, flags, mode)
    ) as stream:
        stream.write(text)


def drop_cloud_secrets(config: Config) -> Config:
    """Return a configuration for other nodes, without the secrets that only the cloud uses."""
    keys = ("notify", "metrics.mlflow", "metrics.otlp", STRATEGY_KEY)  # its options may be logins
    return replace_config_values(config, dict.fromkeys(keys))
