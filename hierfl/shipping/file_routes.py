"""Who gets a file of a user's project, and why; `file_rules` decides it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum


class FileReason(StrEnum):
    """Why a file travels or stays behind, as users read it."""

    CODE = "code"
    NAMED = "named"
    AMONG_CODE = "lies among the code"
    DATA = "data"
    LINK_TARGET = "sent through a link"

    # These reasons hold whatever `include_files` says.
    PRIVATE_KEY = "has a private key"
    COMMAND_FILE = "this federation's topology, hosts, logins or results"
    OTHERS_DATA = "another node's data"
    LOCAL_DATA = "data, which nodes do not read from their copy of the code"
    BROKEN_LINK = "a broken or circular link, or no regular file"
    UNREADABLE = "cannot be read"

    # These reasons hold unless `include_files` names the file.
    NOT_NAMED = "include_files does not name it"
    IGNORED = "Git ignores it"
    NOT_BUNDLED = "left out by fab-include or fab-exclude"
    NOT_IMPORTED = "neither imported, nor in one of your packages"
    CACHE = "a cache"
    HIDDEN = "hidden"
    BACKUP = "looks like a backup"
    LIKE_KEY = "looks like a key"
    LIKE_TOPOLOGY = "looks like a topology, hosts file or compose file"
    ENVIRONMENT = "a virtual environment"
    BOARD = "a board's folder"
    CERTIFICATES = "keys and certificates"
    RUN = "the results of a run"
    LINKED_FOLDER = "behind a link to a folder that is no package"
    UNOWNED_DATA = "fits the pattern of the nodes' data, but no node has this name"
    POSSIBLE_DATA = "may be data, since the run's paths are not this machine's"


CERTAIN_REASONS = {
    FileReason.DATA,
    FileReason.PRIVATE_KEY,
    FileReason.COMMAND_FILE,
    FileReason.OTHERS_DATA,
    FileReason.LOCAL_DATA,
    FileReason.BROKEN_LINK,
    FileReason.UNREADABLE,
}
"""The reasons that `include_files` cannot override."""

QUIET_REASONS = {FileReason.CACHE, FileReason.HIDDEN, FileReason.NOT_IMPORTED}
"""The reasons to stay that only `hierfl validate --files` shows."""


@dataclass(frozen=True)
class FileRoute:
    """The recipients of a file; for a folder, whether anything in it can have recipients.

    Attributes:
        reason: why the recipients get the file, or why nobody does.
        nodes: the nodes that get the file; None: all nodes, and exports.
    """

    reason: FileReason
    nodes: frozenset[str] | None = frozenset()

    @property
    def stays(self) -> bool:
        """Whether nobody gets the file."""
        return self.nodes == frozenset()

    def reaches(self, nodes: Collection[str]) -> bool:
        """Return whether a machine with these nodes gets the file."""
        return self.nodes is None or not self.nodes.isdisjoint(nodes)
