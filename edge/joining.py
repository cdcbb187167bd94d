"""The free names and the configuration that an edge offers to devices that join later."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from hierfl.config import Config, Security
from hierfl.config.node_config import drop_foreign_settings
from hierfl.config.paths import make_path_relative
from hierfl.config.sections import MetricExporters
from hierfl.file_names import NodeFiles
from hierfl.link.joining import FreeNamePool
from hierfl.redaction import hide_value_secrets


def make_free_names(config: Config, name: str, state: Path) -> FreeNamePool | None:
    """Return the pool of names for devices that join an edge; None if its devices are fixed.

    Args:
        config: the federation's configuration.
        name: the edge's name.
        state: the folder of the edge's checkpoints, where the assigned names are stored.

    Raises:
        ConfigError: if the file with the assigned names is malformed.
    """
    tree = config.tree
    min_devices = tree.least.get(name)
    devices = tree.clusters.get(name, ())
    if min_devices is None or not devices:
        return None
    shareable = _make_shareable_config(config)

    @cache
    def render_config(node: str) -> str:
        return drop_foreign_settings(shareable, [node]).to_node_yaml()

    return FreeNamePool(
        name,
        devices[min_devices:],
        NodeFiles(state, name).joined_names,
        render_config(name),
        render_config if config.app and config.app.node_config else None,
    )


def _make_shareable_config(config: Config) -> Config:
    """Return a configuration for another machine: without secrets, with paths as in the file."""
    data = config.data
    app = config.app
    root = make_path_relative(config, data.root)
    has_password = hide_value_secrets("proxy", config.proxy) != config.proxy
    return config.model_copy(
        update={
            "folder": None,
            "start_from": None,
            "data": data.model_copy(update={"root": root}),
            "app": app and app.model_copy(update={"path": make_path_relative(config, app.path)}),
            "security": Security(insecure=config.security.insecure),
            "metrics": MetricExporters(),
            "notify": None,
            "proxy": None if has_password else config.proxy,
            "meter": {},
            "radio_watts": {},
            "watts": {},
        }
    )
