"""The function that chose a Flower app's files up to 0.7.0."""

from __future__ import annotations

from pathlib import Path

from hierfl.config import Config
from hierfl.config.dotted_keys import replace_config_values
from hierfl.shipping.project_files import list_project_files


def list_app_sources(config: Config, folder: Path) -> list[Path]:
    """Return the files of an app's folder that all nodes get; use `list_project_files`."""
    code = list_project_files(replace_config_values(config, {"app.path": folder}))
    return [code.root / path for path in code.paths]
