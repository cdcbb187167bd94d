"""Finds the files and folders that the node config of a Flower app names, for its containers.

A container sees no files of the host, but an app's node config may name the node's data by a path.
So each value that is an existing path is mounted read-only, at the place to which the same value
leads inside the container.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from hierfl.config import CLOUD, Config
from hierfl.config.node_config import AppNodeConfigs
from hierfl.deploy.containers import layout
from hierfl.deploy.containers.start import NODE_HOME
from hierfl.units import join_names

_SYSTEM_FOLDERS = ("/bin", "/dev", "/etc", "/lib", "/opt/hierfl", "/proc", "/run", "/sys", "/usr")
"""The folders of a container into which nothing of the host is mounted."""

_OWN_FOLDERS = (
    *_SYSTEM_FOLDERS,
    "/state",
    "/tmp",
    "/var/tmp",
    NODE_HOME,
    layout.CERTS_PATH,
    layout.CODE_PATH,
    layout.PACKAGES_PATH,
    layout.SETTINGS_PATH,
    layout.WORK_PATH,
)
"""The folders of a container that no mount may hide."""


class AppDataMounts:
    """The values of each node config that name a file or a folder on this machine.

    Args:
        config: the configuration.
        certs: the folder of the user's certificates, which no node may see as a whole.

    Attributes:
        by_node: node -> path in its container -> path on the host. The app finds each mounted path
            under the unchanged value of its node config.

    Raises:
        ConfigError: if `app.node_config` is wrong.
    """

    def __init__(self, config: Config, certs: Path | None) -> None:
        self.by_node: dict[str, dict[str, Path]] = {}
        self._skipped: dict[str, list[str]] = {}
        configs = AppNodeConfigs(config)
        for node in (CLOUD, *config.tree.devices):
            self.by_node[node] = {}
            for key, text in configs.select_texts(node).items():
                target = posixpath.normpath(posixpath.join(layout.WORK_PATH, text))
                if _can_mount(Path(text), PurePosixPath(target), certs):
                    self.by_node[node][target] = Path(text)
                elif "/" in text and "://" not in text:
                    self._skipped.setdefault(key, []).append(node)

    def iter_remarks(self) -> Iterator[str]:
        """Yield lines on what is mounted and what is not; other values may be secrets."""
        paths = {str(path) for mounts in self.by_node.values() for path in mounts.values()}
        if paths:
            yield f"Read-only, for the nodes whose config names them: {join_names(sorted(paths))}."
        for key, nodes in self._skipped.items():
            yield f"Nothing is mounted for {key} of {join_names(nodes)}: it names no data here."


def _can_mount(source: Path, target: PurePosixPath, certs: Path | None) -> bool:
    """Return whether a host path exists, and can be mounted without harm.

    The mount must not hide one of the container's own folders, nor reveal the folder of keys.
    """
    return (
        (os.path.isfile(source) or os.path.isdir(source))
        and not any(map(target.is_relative_to, _SYSTEM_FOLDERS))
        and not any(PurePosixPath(folder).is_relative_to(target) for folder in _OWN_FOLDERS)
        and not (certs is not None and certs.resolve().is_relative_to(source.resolve()))
    )
