"""Writes files atomically, and again while descriptors, disk space or memory are exhausted."""

from __future__ import annotations

import errno
import logging
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

log = logging.getLogger(__name__)

TEMPORARY_ERRORS = {errno.EMFILE, errno.ENFILE, errno.ENOSPC, errno.EDQUOT, errno.ENOMEM}

TIMEOUT_S = 20.0
PAUSE_S = 0.5

T = TypeVar("T")

BUSY_S, BUSY_PAUSE_S = 3.0, 0.02
"""Seconds that `move` waits for other programs, and between its tries."""


def replace_file(
    path: Path,
    *data: bytes | memoryview,
    part: Path | None = None,
    durable: bool = False,
    mode: int = 0o666,
) -> None:
    """Write a file atomically: write a temporary file, then rename it.

    Args:
        path: the file.
        data: the new content, in one or several pieces.
        part: the temporary file, in the same folder; None: PATH.part.
        durable: whether to call fsync, so that the content survives a power failure.
        mode: the permissions, from which the umask is subtracted.

    Raises:
        OSError: if the file cannot be written. The old file is unchanged, and the temporary one is
            removed.
    """
    part = part or path.with_name(f"{path.name}.part")
    try:
        part.unlink(missing_ok=True)
        descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.writelines(data)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        move(part, path)
        if durable:
            _sync_folder(path.parent)
    except OSError:
        with suppress(OSError):
            part.unlink(missing_ok=True)  # free the space if the disk is full
        raise


def move(old: Path, new: Path) -> None:
    """Rename a file or a folder; a file at the new place is replaced.

    Windows refuses this while another program has one of them open, such as a scanner for viruses.

    Raises:
        OSError: if it fails; on Windows, if it still does after `BUSY_S`.
    """
    until = time.monotonic() + BUSY_S
    while True:
        try:
            old.replace(new)
            return
        except PermissionError:
            if sys.platform != "win32" or time.monotonic() >= until:
                raise
            time.sleep(BUSY_PAUSE_S)


def _sync_folder(folder: Path) -> None:
    """Let a new name survive a power failure. Windows does not open folders, and need not."""
    if sys.platform == "win32":
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def retry(function: Callable[[], T], action: str) -> T:
    """Call a function, and repeat the call while it raises one of `TEMPORARY_ERRORS`.

    Args:
        function: the function.
        action: what it does, for the log: "write FILE".

    Raises:
        OSError: any other error, or the last one after `TIMEOUT_S`.
    """
    deadline = time.monotonic() + TIMEOUT_S
    logged = False
    while True:
        try:
            return function()
        except OSError as error:
            if error.errno not in TEMPORARY_ERRORS or time.monotonic() >= deadline:
                raise
            if not logged:
                log.warning("cannot %s now: %s; trying again", action, error.strerror)
                logged = True
        time.sleep(PAUSE_S)
