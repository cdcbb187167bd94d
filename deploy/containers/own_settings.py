"""Gives a container a topology of its own, if the user's has settings that are for other nodes."""

from __future__ import annotations

from pathlib import Path

from hierfl.config import Config
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.hosts import list_process_nodes
from hierfl.config.node_config import AppNodeConfigs
from hierfl.config.secrets import drop_cloud_secrets
from hierfl.deploy.containers import layout
from hierfl.process.replace_file import replace_file


def select_container_settings(config: Config, container: str) -> Config:
    """Return the topology of a container below the cloud, without what only others use."""
    config = drop_cloud_secrets(config)
    if config.app is None:
        return config
    own = AppNodeConfigs(config).select_values(list_process_nodes(config, container))
    return replace_config_values(config, {"app.node_config": own})


def distribute_settings(config: Config, containers: Path) -> None:
    """Write a topology into each folder of `containers`, which is named like its node or host."""
    for folder in containers.iterdir():
        text = select_container_settings(config, folder.name).to_yaml()
        replace_file(folder / layout.SETTINGS_FILE_NAME, text.encode())
