"""Records a node's number of threads in a run, for a restart and for `replay`.

Threads change the order of a gradient's sums, and so its last bits. A node that the key `threads`
does not cover has no record.
"""

from __future__ import annotations

import logging
from pathlib import Path

from hierfl.checkpoint.store import CheckpointStore, make_private_folder
from hierfl.config.types import MAX_THREADS
from hierfl.file_names import NodeFiles
from hierfl.process.replace_file import replace_file

log = logging.getLogger(__name__)


def keep_run_threads(state: Path, run: str, name: str, chosen: int | None) -> int | None:
    """Return the threads with which a node has begun a run; if it begins now, record `chosen`.

    Args:
        state: the node's state folder.
        run: the run's identifier.
        name: the node's name.
        chosen: the number from the topology; None: the topology gives the node none.

    Raises:
        PayloadError: if `run` is not a valid identifier.
    """
    checkpoints = CheckpointStore(state, name).open_run(run)
    recorded = read_thread_record(state / run, name)
    if recorded is None and chosen is not None:
        recorded = 1 if checkpoints.list_rounds() else chosen  # 1: it began without the key
        write_thread_record(state / run, name, recorded)
    if (recorded or 1) != (chosen or 1):
        log.warning(
            "%s keeps `threads: %d`, with which it began this run; a new run gets %d",
            name,
            recorded or 1,
            chosen or 1,
        )
    return recorded


def write_thread_record(folder: Path, name: str, threads: int) -> None:
    """Write a node's record into the folder of a run's records; a failure is only logged."""
    file = NodeFiles(folder, name).thread_record
    try:
        make_private_folder(folder)
        replace_file(file, f"{threads}\n".encode())
    except OSError as error:
        log.warning("cannot write %s, so a restart may change the hash: %s", file, error.strerror)


def read_thread_record(folder: Path, name: str) -> int | None:
    """Return a node's recorded number of threads; None if it is missing or damaged."""
    try:
        threads = int(NodeFiles(folder, name).thread_record.read_bytes())
    except (OSError, ValueError):
        return None
    return threads if 1 <= threads <= MAX_THREADS else None
