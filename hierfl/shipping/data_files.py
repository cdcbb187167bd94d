"""Walks a path with data, and lists what `file_rules` lets some nodes get from that path."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from hierfl.shipping.file_routes import FileReason
from hierfl.shipping.file_rules import FileRules
from hierfl.shipping.folder_entry import FolderEntry


@dataclass(frozen=True)
class DataListing:
    """What some nodes may get of a path with data. All paths begin with that path.

    Attributes:
        files: the files, sorted.
        folders: the folders, also the empty ones, each before its contents.
        links: the files and folders that are symbolic links.
        withheld: the files and whole folders that the nodes do not get, each with the reason.
    """

    files: list[Path] = field(default_factory=list)
    folders: list[Path] = field(default_factory=list)
    links: list[Path] = field(default_factory=list)
    withheld: dict[Path, FileReason] = field(default_factory=dict)


def list_data_files(rules: FileRules, path: Path, nodes: Collection[str]) -> DataListing:
    """Return what `nodes` may get of a file or folder with their data; links are followed.

    Args:
        rules: the project's rules.
        path: the data; if it is missing, the listing is empty.
        nodes: the nodes of one machine or container.

    Raises:
        OSError: if a folder cannot be read.
        ConfigError: if `app.node_config` is wrong.
    """
    listing = DataListing()

    def visit(entry: FolderEntry) -> None:
        route = rules.route(entry, as_data=True)
        if not route.reaches(nodes):
            listing.withheld[entry.path] = route.reason if route.stays else FileReason.OTHERS_DATA
            return
        (listing.folders if entry.is_folder else listing.files).append(entry.path)
        if entry.is_link:
            listing.links.append(entry.path)
        for child in entry.iter_children() if entry.is_folder else ():
            visit(child)

    if os.path.lexists(path):
        visit(FolderEntry(path))
    return listing
