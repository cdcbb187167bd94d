"""Configurations without their secrets, and files that protect them; see `hierfl.redaction`."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.nodes import STRATEGY_KEY
from hierfl.config.schema import Config
from hierfl.redaction import HIDDEN, hide_value_secrets

PRIVATE_FILE_MODE = 0o600

_CREDENTIAL_NAMES = r"password|passwd|pwd|secret|(api|access|secret|account)[_-]?key"
_CREDENTIAL_KEY_PATTERN = re.compile(
    rf"(.*[._-])?({_CREDENTIAL_NAMES}|authorization|(access|api|auth|hf)[_-]?token)"
    r"|data\.dataset\.options\.(.*\.)?token",  # elsewhere, a token is a word of a text
    re.IGNORECASE,
)
# Unlike a report, a model must go on working, so the @ of a version in a URL's path stays.
_LOGIN_PATTERN = re.compile(r"(?<=://)([^/\s:]*:\S*|[^/\s]*)(?=@)")
_PARAMETER_PATTERN = re.compile(
    rf"((?:{_CREDENTIAL_NAMES}|[?&]\w*token|\bsig|signature)=)('[^']*'|[^&;\s]+)", re.IGNORECASE
)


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


def hide_credentials(value: Any, key: str = "") -> Any:
    """Return a model's settings, or the value of a dotted key, with `***` in place of logins.

    >>> hide_credentials({"url": "db://ana:p/w@db/x?token=7", "dsn": "host=db password=7"})
    {'url': 'db://***@db/x?token=***', 'dsn': 'host=db password=***'}
    >>> hide_credentials({"db_password": 7, "pad_token": "_", "from": "hf://lab/net@v2"})
    {'db_password': '***', 'pad_token': '_', 'from': 'hf://lab/net@v2'}
    """
    if isinstance(value, dict):
        return {
            name: hide_credentials(inner, f"{key}.{name}" if key else name)
            for name, inner in value.items()
        }
    if isinstance(value, list):
        return [hide_credentials(inner, key) for inner in value]
    is_column = key.startswith("data.dataset.csv.")
    if type(value) in (str, int) and not is_column and _CREDENTIAL_KEY_PATTERN.fullmatch(key):
        return HIDDEN
    if not isinstance(value, str):
        return value
    return _PARAMETER_PATTERN.sub(rf"\1{HIDDEN}", _LOGIN_PATTERN.sub(HIDDEN, value))
