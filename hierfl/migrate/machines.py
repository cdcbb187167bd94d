"""Tells what `hierfl deploy` has made on a machine without a record, by the marks that it left.

Releases up to 0.11.0 wrote no record. The marks are names, times, modes and owners, and are those
of all releases. Only what bears a mark is hierfl's; the rest counts as the owner's.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, Protocol

from hierfl.migrate.run_config import FIRST_RELEASE

_RUN_FOLDER_PATTERN = re.compile(r"(?P<folder>(?P<name>.+?)(-[0-9a-f]{8})?)(\.earlier-[0-9]+)?")


class PathStatus(Protocol):
    """What `find` prints of a path on a machine."""

    @property
    def kind(self) -> str:
        """`f` for a file, `d` for a folder, `l` for a link."""

    @property
    def mode(self) -> int:
        """The permission bits."""

    @property
    def owner(self) -> str:
        """The name of the path's user."""

    @property
    def group(self) -> str:
        """The name of the path's group."""

    @property
    def changed_at(self) -> float:
        """When the path's content was last changed, in seconds since 1970."""


class RunFolderName(NamedTuple):
    """The parts of a run folder's name on a hub.

    Attributes:
        original: the name that the folder had before `train` set it aside.
        federation: that name without the hash at its end, which a folder of repeated runs lacks.
    """

    original: str
    federation: str


def parse_run_folder_name(name: str) -> RunFolderName | None:
    """Return the parts of a run folder's name; None if no release gives such a name.

    >>> parse_run_folder_name("site-0123abcd.earlier-2")
    RunFolderName(original='site-0123abcd', federation='site')
    """
    parts = _RUN_FOLDER_PATTERN.fullmatch(name)
    if parts is None:
        return None
    return RunFolderName(parts["folder"], parts["name"])


def is_deployed_run(name: RunFolderName, config: Mapping[str, Any], config_folder: str) -> bool:
    """Return whether a deployed cloud has written a run, given the run's config.yaml as stored.

    A run that was started by hand has another folder of the topology than `config_folder`.
    """
    return config.get("folder") == config_folder and str(config.get("name")) in name


def list_unpacked_files(listing: Mapping[str, PathStatus], config_folder: str) -> list[str]:
    """Return the files that `--apply` has unpacked; its archives give them the time 0."""
    return [
        path
        for path, status in listing.items()
        if path.startswith(f"{config_folder}/") and status.kind == "f" and not status.changed_at
    ]


def select_made_folders(listing: Mapping[str, PathStatus], paths: Iterable[str]) -> list[str]:
    """Return those of some paths that are folders with the mode and owner that `--apply` gives."""
    return [
        path
        for path in paths
        if (status := listing.get(path)) is not None
        and (status.kind, status.mode, status.owner, status.group) == ("d", 0o755, "root", "root")
    ]


def find_node_user(state_folder: PathStatus | None) -> str:
    """Return the user to whom `--apply` has given a state folder; "" if it has not done so."""
    if state_folder is None or (state_folder.mode, state_folder.group) != (0o750, "root"):
        return ""
    return state_folder.owner


def is_app_work_folder(children: Iterable[PathStatus]) -> bool:
    """Return whether a Flower app's unit has worked in a folder; it makes links when it starts."""
    return any(child.kind == "l" for child in children)


def get_installing_release(topology: Mapping[str, Any]) -> str:
    """Return the release that has deployed a topology, given as stored; format 1 names none."""
    return str(topology.get("release", FIRST_RELEASE))
