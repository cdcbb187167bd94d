"""Advice for the errors that the mounts of a container cause in the user's code."""

from __future__ import annotations

import errno
import os

from hierfl.errors import HierflError

NODE_VARIABLE = "HIERFL_CONTAINER_NODE"
"""Set in the processes of a container that runs a node, and not a command such as `init`."""

WRITING_ADVICE = (
    "In a node's container, data and code are read-only, and the user is 1000.\n"
    "Write to /state, which is this node's own and is kept, or to /tmp."
)

OUTDATED_FILE_ADVICE = (
    "A container has only the nodes, files and packages that its compose file names. If these\n"
    "have changed, repeat the command `hierfl compose` in that file's first line."
)

# Libraries in C, such as PyTorch's and SQLite, raise errors that have a text but no errno.
_READ_ONLY_TEXTS = (os.strerror(errno.EROFS), "readonly database", "unable to open database file")


def is_in_container() -> bool:
    """Return whether this process runs in hierfl's image."""
    return bool(os.environ.get("HIERFL_CONTAINER"))


def find_container_advice(error: BaseException) -> str:
    """Return advice on an error or one of its causes; "" if there is none, or no container."""
    is_node = NODE_VARIABLE in os.environ
    for cause in _list_causes(error) if is_in_container() else ():
        if any(text in str(cause) for text in _READ_ONLY_TEXTS):
            return WRITING_ADVICE
        if is_node and os.strerror(errno.EACCES) in str(cause):
            return WRITING_ADVICE
        if is_node and isinstance(cause, ImportError | FileNotFoundError):
            return OUTDATED_FILE_ADVICE
    return ""


def add_container_advice(error: HierflError) -> HierflError:
    """Return an error, with `find_container_advice` added to its hint."""
    if advice := find_container_advice(error):
        error.hint = f"{error.hint or ''}\n{advice}".strip()
    return error


def _list_causes(error: BaseException | None) -> list[BaseException]:
    causes: list[BaseException] = []
    while error is not None and error not in causes:
        causes.append(error)
        error = error.__cause__ or error.__context__
    return causes
