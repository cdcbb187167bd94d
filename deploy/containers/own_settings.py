"""Gives a container its own topology file, without the settings that are for other nodes."""

from __future__ import annotations

from pathlib import Path

from hierfl.config import Config
from hierfl.config.hosts import list_process_nodes
from hierfl.config.node_config import drop_foreign_settings
from hierfl.config.secrets import drop_cloud_secrets
from hierfl.deploy.containers import layout
from hierfl.process.replace_file import replace_file


def select_container_settings(config: Config, container: str) -> Config:
    """Return the topology of a container below the cloud, without other nodes' settings."""
    return drop_foreign_settings(drop_cloud_secrets(config), list_process_nodes(config, container))


def distribute_settings(config: Config, containers: Path) -> None:
    """Write a topology into each folder of `containers`, which is named like its node or host."""
    for folder in containers.iterdir():
        own = select_container_settings(config, folder.name)
        text = own.to_node_yaml(leaves_choice=True)  # as the cloud's topology does
        replace_file(folder / layout.SETTINGS_FILE_NAME, text.encode())
