"""Advice for errors that a container causes by its mounts, shared memory or lack of mDNS.

The remedy depends on who has started the container: Compose, or the user with `docker run`.
"""

from __future__ import annotations

import errno
import os
import re
import socket

from hierfl.errors import HierflError
from hierfl.process.compose_origin import ORIGIN_VARIABLE

NODE_VARIABLE = "HIERFL_CONTAINER_NODE"
"""Set in the processes of a container that runs a node, and not a command such as `init`."""

SHARED_MEMORY_SIZE = "8g"
"""The size of a node's /dev/shm, in which a DataLoader's workers hand over their batches.

Docker's default is 64 MB. The size is only a limit: what is not used takes no memory.
"""

WRITING_ADVICE = (
    "In a node's container, data and code are read-only, and the user is 1000.\n"
    "Write to /state, which is this node's own and is kept, or to /tmp."
)

OUTDATED_FILE_ADVICE = (
    "A container has only the nodes, files and packages that its compose file names. If these\n"
    "have changed, repeat the command `hierfl compose` in that file's first line."
)

IGNORED_FILE_ADVICE = (
    "A file that Git ignores reaches a node only if the topology's include_files names it.\n"
    "`hierfl validate TOPOLOGY --files` shows which files stay behind, and why."
)

MISSING_FILE_PATTERN = re.compile("FileNotFoundError|ModuleNotFoundError")
"""Matches the text of an error to which `IGNORED_FILE_ADVICE` may apply."""

_COMPOSE_ADVICE = {
    "writing": WRITING_ADVICE,
    "missing": f"{IGNORED_FILE_ADVICE}\n{OUTDATED_FILE_ADVICE}",
    "shared memory": (
        "A loader's workers need more shared memory than this container has. Use fewer workers,\n"
        "or raise the service's `shm_size`; `hierfl compose --memory NAME=SIZE` sets it too."
    ),
}

_DOCKER_RUN_ADVICE = {
    "writing": (
        "A container writes as user 1000, or as the user of `docker run -u`. Write to /tmp, or to\n"
        "a folder that this user may change, and that is mounted without :ro."
    ),
    "missing": (
        "A container has only the packages of its image, and the folders that `docker run -v`\n"
        "mounts. See `hierfl docs containers`."
    ),
    "shared memory": (
        "A loader's workers need more shared memory than this container has. Use fewer workers,\n"
        f"or start it with `docker run --shm-size {SHARED_MEMORY_SIZE}`."
    ),
}

# Libraries in C, such as PyTorch's and SQLite, raise errors that have a text but no errno.
_READ_ONLY_TEXTS = (os.strerror(errno.EROFS), "readonly database", "unable to open database file")
_SHARED_MEMORY_TEXTS = ("out of shared memory", "file </torch_")

_MDNS_NAME_PATTERN = re.compile(r"""(^|[\s'"@=]|//)[\w-]+\.local\.?($|[\s'":/])""", re.IGNORECASE)


def is_in_container() -> bool:
    """Return whether this process runs in hierfl's image."""
    return bool(os.environ.get("HIERFL_CONTAINER"))


def is_in_compose() -> bool:
    """Return whether a file of `hierfl compose` has started this container."""
    return ORIGIN_VARIABLE in os.environ


def has_mdns_name(text: str) -> bool:
    """Return whether a text, such as a URL, a command or a message, has a host name of mDNS.

    >>> has_mdns_name("curl http://nas.local:80/"), has_mdns_name("~/.local/bin/a.local.sh")
    (True, False)
    """
    return _MDNS_NAME_PATTERN.search(text) is not None


def find_mdns_advice(text: str) -> str:
    """Return a sentence on a .local name in a text; "" if there is none, or no container."""
    if not (is_in_container() and has_mdns_name(text)):
        return ""
    remedy = "use the machine's IP address"
    if not is_in_compose():
        remedy += ", or `docker run --add-host NAME:ADDRESS`"
    return f"A container has no mDNS, which names that end in .local need: {remedy}."


def find_container_advice(error: BaseException) -> str:
    """Return advice on an error or one of its causes; "" if there is none, or no container."""
    if not is_in_container():
        return ""
    advice = _COMPOSE_ADVICE if is_in_compose() else _DOCKER_RUN_ADVICE
    is_node = NODE_VARIABLE in os.environ
    causes = _list_causes(error)
    for cause in causes:
        if any(text in str(cause) for text in _SHARED_MEMORY_TEXTS):
            return advice["shared memory"]
        if any(text in str(cause) for text in _READ_ONLY_TEXTS):
            return advice["writing"]
        if is_node and os.strerror(errno.EACCES) in str(cause):
            return advice["writing"]
        if is_node and isinstance(cause, ImportError | FileNotFoundError):
            return advice["missing"]
        if isinstance(cause, socket.gaierror):  # it lacks the name, which a later error may have
            return find_mdns_advice(" ".join(map(str, causes)))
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
