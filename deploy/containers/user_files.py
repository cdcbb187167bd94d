"""Turns the lists of `project_files` into the paths that containers mount.

A mounted folder also shows what is put there later. So code is mounted file by file, and a folder
of data as a whole only if it has no place for the project, its keys or other nodes' data.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from pathlib import Path

from hierfl.config import CLOUD, Config
from hierfl.config.data_files import list_data_files
from hierfl.config.node_config import AppNodeConfigs
from hierfl.config.project_files import list_project_files
from hierfl.errors import ConfigError
from hierfl.units import join_names

MAX_SINGLE_FILES = 100
"""A folder among the code with more files, all listed and none a module, is one mount."""

_COMPOSE_FILES = (
    "/dev/stdout",
    *(f"{stem}.{suffix}" for stem in ("compose", "docker-compose") for suffix in ("yaml", "yml")),
)
"""Where the compose file may be, which has the secrets of `--set`."""


class MountedUserFiles:
    """The user's code and data for each container.

    Args:
        config: the topology as the user wrote it.
        topology: its file.

    Attributes:
        code: the project's files.

    Raises:
        ConfigError: see `list_project_files`.
    """

    def __init__(self, config: Config, topology: Path) -> None:
        self._config = config
        self._private = [topology, *map(Path, _COMPOSE_FILES)]
        self.code = list_project_files(config, self._private)
        self._data_by_node = _locate_data(config)
        self._data_below: dict[Path, set[Path]] = {}
        for path in self._select_data(self._data_by_node):
            for folder in path.parents:
                self._data_below.setdefault(folder, set()).add(path)
        places = [topology, Path("certs"), (config.security.certs or Path("certs")) / "ca.key"]
        self._project_folders = {folder for path in places for folder in path.resolve().parents}
        self._data_parts: dict[tuple[Path, frozenset[Path]], list[Path]] = {}
        self._withheld: set[str] = set()
        self._divided: set[str] = set()
        self._unchecked: set[str] = set()

    def list_code_parts(self, nodes: Collection[str]) -> list[Path]:
        """Return what a container with these nodes mounts of the code, relative to `code.root`."""
        root = self.code.root
        files = {root / path for path in self.code.list_paths(nodes)}
        with_code = {folder for file in files if file.suffix == ".py" for folder in file.parents}
        folders = {folder for file in files for folder in file.parents}
        own_data = self._select_data(nodes)
        whole: set[Path] = set()
        for folder in sorted(folders - with_code - {root, *root.parents}):
            if whole.isdisjoint(folder.parents) and not self._is_reserved(folder, own_data):
                content = {path for path in folder.rglob("*") if not path.is_dir()}
                is_data = folder.resolve() in own_data or len(content) > MAX_SINGLE_FILES
                if is_data and content <= files:
                    whole.add(folder)
        parts = whole | {file for file in files if whole.isdisjoint(file.parents)}
        return sorted(part.relative_to(root) for part in parts)

    def list_data_parts(self, path: Path, nodes: Collection[str]) -> list[Path]:
        """Return what these nodes mount of their data, relative to `path`; `.` is all of it.

        Raises:
            ConfigError: if a folder must be divided, and cannot be read.
        """
        if not os.path.isdir(path):  # a file that the user has named, or data that come later
            return [Path()]
        key = (path, self._select_data(nodes))  # data that all nodes share are listed once
        if key not in self._data_parts:
            self._data_parts[key] = self._divide_data(path, nodes)
        return self._data_parts[key]

    def iter_remarks(self) -> Iterator[str]:
        """Yield lines on the data that `list_data_parts` has divided or could not check."""
        if self._withheld:
            names = join_names(sorted(self._withheld))
            yield f"Left out of the mounts of data, as private or another node's: {names}."
        if self._divided:
            names = join_names(sorted(self._divided))
            yield f"Mounted in parts, so run `hierfl compose` again after adding files to: {names}"
        if self._unchecked:
            names = join_names(sorted(self._unchecked))
            yield f"warning: not readable, and mounted without a check for keys: {names}"

    def _divide_data(self, path: Path, nodes: Collection[str]) -> list[Path]:
        own_data = self._select_data(nodes)
        try:
            listing = list_data_files(self._config, path, nodes, self._private)
        except OSError as error:
            if self._is_reserved(path, own_data):
                problem = f"cannot be read: {error.strerror}"
                hint = "Keep each node's data in a folder of its own."
                raise ConfigError(str(error.filename or path), problem, hint) from None
            self._unchecked.add(os.path.relpath(path))  # the nodes' user may be able to read it
            return [Path()]
        closed = [folder for folder in listing.folders if self._is_reserved(folder, own_data)]
        divided = {*closed, *(up for entry in (*closed, *listing.withheld) for up in entry.parents)}
        self._withheld.update(map(os.path.relpath, listing.withheld))
        if path in divided:
            self._divided.add(os.path.relpath(path))
        return sorted(
            entry.relative_to(path)
            for entry in (*listing.folders, *listing.files)
            if entry not in divided and (entry == path or entry.parent in divided)
        )

    def _select_data(self, nodes: Collection[str]) -> frozenset[Path]:
        return frozenset(path for node in nodes for path in self._data_by_node.get(node, ()))

    def _is_reserved(self, folder: Path, own_data: frozenset[Path]) -> bool:
        """Return whether the project, its keys or others' data belong into a folder."""
        real = folder.resolve()
        return real in self._project_folders or not self._data_below.get(real, set()) <= own_data


def _locate_data(config: Config) -> dict[str, list[Path]]:
    """Return the resolved paths that each node may read, whether or not they exist yet."""
    configs = AppNodeConfigs(config)
    return {
        node: [
            Path(os.path.realpath(path))
            for path in (config.data_root(node), *configs.select_texts(node).values())
            if path
        ]
        for node in (CLOUD, *config.tree.devices)
    }
