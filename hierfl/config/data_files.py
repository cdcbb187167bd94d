"""Walks a path with data, and lists what some nodes may get of it."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

from hierfl.config.data_owners import find_data_owners
from hierfl.config.private_files import is_leftover, is_private_file, is_private_folder
from hierfl.config.project_files import find_owners
from hierfl.config.schema import Config
from hierfl.config.tree import CLOUD

_HIDDEN_SECRET_PATTERN = re.compile(r"\.(env(\..*)?|git|ssh|netrc|hierfl)")


@dataclass(frozen=True)
class DataListing:
    """What some nodes may get of a path with data. All paths begin with that path.

    Attributes:
        files: the files, sorted.
        folders: the folders, also the empty ones, each before its contents.
        withheld: the files and whole folders that they must not get.
        other_readers: the devices elsewhere whose data these are, too.
    """

    files: tuple[Path, ...]
    folders: tuple[Path, ...]
    withheld: tuple[Path, ...]
    other_readers: frozenset[str]


def list_data_files(
    config: Config, path: Path, nodes: Collection[str], private: Iterable[Path | None] = ()
) -> DataListing:
    """Return what `nodes` may get of a file or folder with their data; links are followed.

    Withheld are keys, topologies, hosts files, runs, virtual environments and other nodes' data.
    Formats such as Zarr have hidden files, so in a folder that does not hold the project, only the
    hidden files that are known for secrets are withheld.

    Args:
        config: the topology as the user wrote it.
        path: the data; if it is missing, the listing is empty.
        nodes: the nodes of one machine or container.
        private: further files and folders that must stay.

    Raises:
        OSError: if a folder cannot be read.
        ConfigError: if `app.node_config` is wrong.
    """
    owners = find_data_owners(config)
    staying = {entry.expanduser().resolve() for entry in (*private, config.security.certs) if entry}
    holds_project = (config.folder or Path()).resolve().is_relative_to(path.resolve())
    files, folders, withheld = [], [], []
    readers: set[str] = set()

    def visit(entry: Path, real: Path, above: tuple[Path, ...]) -> None:
        is_folder = entry.is_dir()
        if real in above or not (is_folder or entry.is_file()):  # a loop or a broken link
            return
        is_hidden = bool(above) and entry.name.startswith(".")
        found = find_owners(real, owners) if not above or entry.is_symlink() else owners.get(real)
        is_foreign = found is not None and found.nodes.isdisjoint(nodes)
        # With data/{edge}, the cloud's data are data/, into which a device's own link may lead.
        if found and found.nodes == {CLOUD} and real not in owners:
            is_foreign = False
        if (
            (real in staying and not (holds_project and not above))
            or (is_hidden and (holds_project or _HIDDEN_SECRET_PATTERN.fullmatch(entry.name)))
            or (holds_project and is_leftover(entry.name))
            or is_foreign
            or (not is_folder and is_private_file(real))
        ):
            withheld.append(entry)
            return
        readers.update(found.nodes if found else ())
        if not is_folder:
            files.append(entry)
            return
        names = sorted(os.listdir(entry))
        if above and is_private_folder(entry, names):
            withheld.append(entry)
            return
        folders.append(entry)
        for name in names:
            child = entry / name
            visit(child, child.resolve() if child.is_symlink() else real / name, (*above, real))

    visit(path, path.resolve(), ())
    others = frozenset(readers.difference(nodes, [CLOUD]))
    return DataListing(tuple(files), tuple(folders), tuple(withheld), others)
