"""Decides which of the user's code and data files each container mounts.

A mounted folder also shows what is put there later. So code is mounted file by file, and a folder
of data as a whole only if neither the project, nor its keys, nor other nodes' data belong into that
folder. The lists of files come from `project_files`.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from pathlib import Path

from hierfl.config import Config
from hierfl.errors import ConfigError
from hierfl.shipping.data_files import list_data_files
from hierfl.shipping.data_owners import locate_node_data
from hierfl.shipping.exported_files import list_node_patterns
from hierfl.shipping.file_notice import describe_withheld_files
from hierfl.shipping.file_routes import FileReason
from hierfl.shipping.file_rules import FileRules
from hierfl.shipping.project_files import list_code_files
from hierfl.units import join_names

MAX_SINGLE_FILES = 100
"""A folder among the code with more files, all listed and none a module, is one mount."""

_COMPOSE_FILE_PATTERNS = ("compose.*ml", "docker-compose.*ml")
"""The possible names of the compose file, which no container may mount.

While `hierfl compose` runs, that file is still empty, but it will have the secrets of `--set`.
"""


class MountedUserFiles:
    """The user's code and data for each container.

    Args:
        config: the topology as the user wrote it.
        topology: the topology file.

    Attributes:
        code: the project's files.
        exported_patterns: the containers' `include_files`; see `list_node_patterns`.

    Raises:
        ConfigError: see `list_project_files`.
    """

    def __init__(self, config: Config, topology: Path) -> None:
        outputs = [file for pattern in _COMPOSE_FILE_PATTERNS for file in Path().glob(pattern)]
        private = [topology, Path("/dev/stdout"), *outputs]
        self._rules = FileRules.from_config(config, private)
        self.code = list_code_files(self._rules)
        self.code.check_keys()
        self.code.check_imports()
        self.exported_patterns = list_node_patterns(config, private, self.code)
        self._data_by_node = locate_node_data(config)
        self._data_below: dict[Path, set[Path]] = {}
        for path in self._select_data(self._data_by_node):
            for folder in path.parents:
                self._data_below.setdefault(folder, set()).add(path)
        places = [topology, Path("certs"), (config.security.certs or Path("certs")) / "ca.key"]
        self._project_folders = {folder for path in places for folder in path.resolve().parents}
        self._data_parts: dict[tuple[Path, frozenset[Path]], list[Path]] = {}
        self._withheld: dict[Path, FileReason] = {}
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
                entries = [*folder.rglob("*")]
                content = {path for path in entries if not path.is_dir()}
                is_data = folder.resolve() in own_data or len(content) > MAX_SINGLE_FILES
                if is_data and content <= files and not any(map(Path.is_symlink, entries)):
                    whole.add(folder)
        parts = whole | {file for file in files if whole.isdisjoint(file.parents)}
        return sorted(part.relative_to(root) for part in parts)

    def list_data_parts(self, path: Path, nodes: Collection[str]) -> list[Path]:
        """Return what these nodes mount of their data, relative to `path`; `.` is all of it.

        Raises:
            ConfigError: if a folder must be divided and cannot be read, or has too many links.
        """
        if not os.path.isdir(path):  # a file that the user has named, or data that come later
            return [Path()]
        key = (path, self._select_data(nodes))  # data that all nodes share are listed once
        if key not in self._data_parts:
            self._data_parts[key] = self._divide_data(path, nodes)
        return self._data_parts[key]

    def iter_remarks(self) -> Iterator[str]:
        """Yield lines on the data that `list_data_parts` has divided or could not check."""
        yield from describe_withheld_files(self._withheld, Path.cwd(), "In mounts of data, these")
        if self._divided:
            names = join_names(sorted(self._divided))
            yield f"Mounted in parts, so run `hierfl compose` again after adding files to: {names}"
        if self._unchecked:
            names = join_names(sorted(self._unchecked))
            yield f"warning: not readable, and mounted without a check for keys: {names}"

    def _divide_data(self, path: Path, nodes: Collection[str]) -> list[Path]:
        own_data = self._select_data(nodes)
        try:
            listing = list_data_files(self._rules, path, nodes)
        except OSError as error:
            if self._is_reserved(path, own_data):
                problem = f"cannot be read: {error.strerror}"
                hint = "Keep each node's data in a folder of its own."
                raise ConfigError(str(error.filename or path), problem, hint) from None
            self._unchecked.add(os.path.relpath(path))  # the nodes' user may be able to read it
            return [Path()]
        closed = [folder for folder in listing.folders if self._is_reserved(folder, own_data)]
        # The engine follows a link only if the link itself is mounted.
        links = [link for link in listing.links if _leaves_folder(link, path)]
        if len(links) > MAX_SINGLE_FILES:
            raise ConfigError(
                os.path.relpath(path),
                f"more than {MAX_SINGLE_FILES} links lead out of these data, too many to mount",
                "Replace them with hard links, or with one link to their folder.",
            )
        hidden = [
            file for file, why in listing.withheld.items() if why is not FileReason.BROKEN_LINK
        ]
        divided = {*closed, *(up for entry in (*closed, *hidden, *links) for up in entry.parents)}
        self._withheld |= {file.absolute(): why for file, why in listing.withheld.items()}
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


def _leaves_folder(link: Path, folder: Path) -> bool:
    """Return whether a link would lead elsewhere if its folder were mounted at another place."""
    target = Path(os.path.normpath(link.parent.relative_to(folder) / link.readlink()))
    return (
        target.is_absolute()
        or ".." in target.parts
        or (folder / target).resolve() != link.resolve()
    )
