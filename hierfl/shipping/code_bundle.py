"""The files of a user's project that travel, which means that they go to nodes or into exports."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from hierfl.code_copy import read_user_file
from hierfl.errors import ConfigError
from hierfl.shipping.file_notice import describe_files, describe_withheld_files
from hierfl.shipping.file_routes import QUIET_REASONS, FileReason, FileRoute
from hierfl.units import join_names

MAX_CODE_BYTES = 32 << 20
"""The maximum total size in bytes of the user's copied code; data belong in `data.root`."""

SAFE_PATH_PATTERN = re.compile(r"[A-Za-z0-9._+/-]+")
"""Matches the relative paths of files that may be copied to other machines."""


SETTINGS_SUFFIXES = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg")
"""The files that count as a part of the code's version, beside modules."""

LISTING_ADVICE = (
    "With that key, only code and the listed files are sent, so list all that are read."
)

_CODE_SUFFIXES = (".py", ".so", ".pyd")


@dataclass(frozen=True)
class UserCodeBundle:
    """The files of a project that travel, and its dependencies. Paths are relative to `root`.

    Attributes:
        root: the folder from which the modules are imported, or the folder above an app's.
        sources: the modules' files and the folders of the packages or of the app, sorted. Never
            copy these folders: they also have what must not travel.
        requirements: the dependencies in the project's pyproject.toml, without hierfl.
        extras: the extras of hierfl that these dependencies name.
        routes: the recipients of each file, sorted. A path that ends in `/` is a folder that stays
            as a whole, or one without visible entries, which a loader may count as a class.
        app_name: the name of an app's folder, with which all paths begin; "" without an app.
        warnings: a sentence for each entry of `include_files` that does not do what it says.
        ignored_imports: the modules that Git ignores, and the code imports outside `try` and `if`.
        ignored_top_imports: those of them without which the code cannot even be imported.
        modules_with_keys: the modules in `paths` that have a private key, and are not listed.
    """

    root: Path
    sources: tuple[Path, ...] = ()
    requirements: tuple[str, ...] = ()
    extras: tuple[str, ...] = ()
    routes: Mapping[str, FileRoute] = field(default_factory=dict, hash=False)
    app_name: str = ""
    warnings: tuple[str, ...] = ()
    ignored_imports: tuple[str, ...] = ()
    ignored_top_imports: tuple[str, ...] = ()
    modules_with_keys: tuple[str, ...] = ()

    @cached_property
    def paths(self) -> tuple[str, ...]:
        """The files that every node and every export gets."""
        return tuple(
            path for path, route in self.routes.items() if route.nodes is None and path[-1] != "/"
        )

    @cached_property
    def node_data(self) -> Mapping[str, frozenset[str]]:
        """The files among the code that are data, each with the nodes that get it."""
        routes = self.routes.items()
        return {path: route.nodes for path, route in routes if route.nodes and path[-1] != "/"}

    @property
    def other_paths(self) -> list[str]:
        """The files in `paths` that are not code."""
        project = f"{self.app_name}/pyproject.toml"
        return [path for path in self.paths if not is_code(path) and path != project]

    @property
    def ignored_paths(self) -> list[str]:
        """The files that stay behind only because Git ignores them."""
        return [path for path, route in self.routes.items() if route.reason is FileReason.IGNORED]

    @property
    def left_out(self) -> list[str]:
        """The files that would travel without the key `include_files`, and without Git's rules."""
        unnamed = [
            path
            for path, route in self.routes.items()
            if route.reason is FileReason.NOT_NAMED and path[-1] != "/"
        ]
        return [*unnamed, *self.ignored_paths]

    def check_keys(self) -> None:
        """Raise ConfigError if the code would give a private key away."""
        if self.modules_with_keys:
            raise ConfigError(
                str(self.root / self.modules_with_keys[0]),
                "this module has a private key, and would be copied with your code",
                "Let it read the key from the environment. If others may have the key, add the "
                f"module's name to include_files.\n{LISTING_ADVICE}",
            )

    def check_imports(self) -> None:
        """Raise ConfigError if other machines could not import the code without ignored modules."""
        if self.ignored_top_imports:
            names = [path.removeprefix(f"{self.app_name}/") for path in self.ignored_top_imports]
            raise ConfigError(
                "include_files",
                f"your code imports {join_names(names)}, which Git ignores, so no node gets it",
                "If it has secrets, let your code read them from the environment. If all nodes may "
                f"have it, add it to include_files in the topology.\n{LISTING_ADVICE}",
            )

    def list_paths(self, nodes: Collection[str] = ()) -> list[str]:
        """Return `paths`, and the data among the code that belong to one of `nodes`."""
        own = (path for path, owners in self.node_data.items() if not owners.isdisjoint(nodes))
        return [*self.paths, *own]

    def list_empty_folders(self, nodes: Collection[str] = ()) -> list[str]:
        """Return the empty folders that are for all nodes, or for one of `nodes`."""
        routes = self.routes.items()
        return [path[:-1] for path, route in routes if path[-1] == "/" and route.reaches(nodes)]

    def read_files(self, nodes: Collection[str] = ()) -> Mapping[str, bytes]:
        """Return the contents of the files of `list_paths`, by path.

        Raises:
            ConfigError: if the files are too large, a file cannot be read, or a file's name has
                characters that `SAFE_PATH_PATTERN` does not allow.
        """
        contents: dict[str, bytes] = {}
        size = 0
        for path in self.list_paths(nodes):
            file = self.root / path
            if SAFE_PATH_PATTERN.fullmatch(path) is None:
                raise ConfigError(str(file), "its name may only have letters, digits and ._+-")
            contents[path] = read_project_file(file)
            size += len(contents[path])
            if size > MAX_CODE_BYTES:
                raise ConfigError(
                    str(self.root / max(contents, key=lambda path: len(contents[path]))),
                    f"the project's code has more than {MAX_CODE_BYTES >> 20} MB, too much to copy "
                    "it",
                    "Keep data outside of the package: data.root is the folder of each node's "
                    "data. include_files chooses among the other files.",
                )
        return contents

    def describe_other_files(self, *, to_nodes: bool = True) -> list[str]:
        """Return the lines to print before the files leave: all but code, caches and hidden files.

        Args:
            to_nodes: whether the files go to nodes, which also get `node_data`.
        """
        folder = self.root / self.app_name
        groups = {
            "These files are not code, and are copied with it (include_files chooses them):": [
                self.root / path for path in self.other_paths
            ],
            "These data lie among the code, and go to each node that reads them:": [
                self.root / path for path in self.node_data if to_nodes
            ],
        }
        withheld = {
            self.root / path: route.reason
            for path, route in self.routes.items()
            if (route.stays or (route.nodes and not to_nodes)) and route.reason not in QUIET_REASONS
        }
        lines = [
            line
            for title, files in groups.items()
            if files
            for line in (title, *describe_files(files, folder))
        ]
        warnings = (f"warning: {text}" for text in self.warnings)
        return [*lines, *describe_withheld_files(withheld, folder), *warnings]


def is_code(path: str) -> bool:
    """Return whether a path names a module, in Python or compiled."""
    return path.endswith(_CODE_SUFFIXES)


def read_project_file(file: Path) -> bytes:
    """Return a file's content; raise ConfigError if it cannot be read."""
    try:
        return read_user_file(file)
    except OSError as error:
        raise ConfigError(str(file), f"cannot be read: {error.strerror}") from None
