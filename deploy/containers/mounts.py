"""Formats the paths of the host for the `volumes` of a compose file."""

from __future__ import annotations

import os
from pathlib import Path

from hierfl.config import Config
from hierfl.config.paths import make_path_relative
from hierfl.errors import ConfigError
from hierfl.quoting import escape_compose_value


def format_topology_path(config: Config, path: Path) -> str:
    """Format a path relative to the compose file, unless the topology gives it as absolute."""
    written = make_path_relative(config, path)
    return format_mount_source(path if written == path else Path(os.path.relpath(path)))


def format_mount_source(path: Path) -> str:
    """Format a host path for compose, which takes a path without a leading / or . for a volume.

    Raises:
        ConfigError: if the path has a colon.
    """
    text = escape_compose_value(path.as_posix())
    if ":" in text.removeprefix(path.drive):
        raise ConfigError(str(path), "a path with a colon cannot be mounted", "Rename it.")
    return text if path.is_absolute() or text == "." or text.startswith("..") else f"./{text}"
