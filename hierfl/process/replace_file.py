"""Replaces files and folders atomically, and so that they survive a power failure."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path

BUSY_FILE_TIMEOUT_S = 3.0
BUSY_FILE_PAUSE_S = 0.02
"""Seconds that `rename_path` retries a file that is in use, and seconds between two attempts."""

_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
"""Constants of Linux's renameat2."""


def replace_file(
    path: Path,
    *data: bytes | memoryview,
    temporary: Path | None = None,
    durable: bool = True,
    mode: int = 0o666,
) -> None:
    """Write a file atomically: write a temporary file, then rename it.

    Args:
        path: the file.
        data: the new content, in one or several pieces.
        temporary: the temporary file, in the same folder; None: PATH.part.
        durable: False saves the fsync, for a file that may be empty after a power failure.
        mode: the permissions, from which the umask is subtracted.

    Raises:
        OSError: if the file cannot be written. The old file is unchanged, and the temporary one is
            removed.
    """
    temporary = temporary or path.with_name(f"{path.name}.part")
    try:
        # Sync before the rename, or a power failure could leave an empty file in place.
        write_new_file(temporary, *data, durable=durable, mode=mode)
        rename_path(temporary, path)
        if durable:
            sync_folder(path.parent)
    except OSError:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)  # free the space if the disk is full
        raise


def write_new_file(path: Path, *data: bytes | memoryview, durable: bool, mode: int) -> None:
    """Remove a file if it exists, and write it anew; see `replace_file` for the arguments.

    Raises:
        OSError: if this fails; a part of the file may be left.
    """
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.writelines(data)
        if durable:
            file.flush()
            os.fsync(file.fileno())


def rename_path(old: Path, new: Path) -> None:
    """Rename a file or a folder; a file at the new place is replaced.

    Windows refuses this while another program, such as a virus scanner, has either path open.

    Raises:
        OSError: if renaming fails; on Windows, only after retrying for `BUSY_FILE_TIMEOUT_S`.
    """
    deadline = time.monotonic() + BUSY_FILE_TIMEOUT_S
    while True:
        try:
            old.replace(new)
            return
        except PermissionError:
            if sys.platform != "win32" or time.monotonic() >= deadline:
                raise
            time.sleep(BUSY_FILE_PAUSE_S)


def replace_folder(folder: Path, new: Path) -> None:
    """Sync the folder `new`, and let it take the place of `folder`, which need not exist.

    On Linux the replacement is one step. Elsewhere, `restore_folder` repairs an interruption.

    Raises:
        OSError: if this fails; `folder` is then whole, old or new.
    """
    for inner, _, _ in os.walk(new):
        sync_files(Path(inner))
    restore_folder(folder)
    former = _get_former_path(folder)
    shutil.rmtree(former, ignore_errors=True)
    if not _exchange_paths(new, folder):
        try:
            if folder.exists():
                rename_path(folder, former)
            rename_path(new, folder)
        finally:
            restore_folder(folder)
    sync_folder(folder.parent)
    for replaced in (new, former):
        shutil.rmtree(replaced, ignore_errors=True)


def restore_folder(folder: Path) -> None:
    """Bring back a folder that an interrupted `replace_folder` has moved aside."""
    with suppress(OSError):
        if not folder.exists():
            rename_path(_get_former_path(folder), folder)


def sync_files(folder: Path, pattern: str = "*") -> None:
    """Let the matching files directly in a folder, and its own name, survive a power failure.

    Raises:
        OSError: if the disk fails.
    """
    for path in filter(Path.is_file, folder.glob(pattern)):
        sync_file(path)
    sync_folder(folder)
    sync_folder(folder.parent)


def sync_file(path: Path) -> None:
    """Let a file's content survive a power failure; raise OSError if the disk fails."""
    with path.open("r+b") as file:  # Windows syncs only files that are open for writing
        os.fsync(file.fileno())


def _get_former_path(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.former")


def _exchange_paths(first: Path, second: Path) -> bool:
    """Swap two paths in one step; return False if one is missing, or the system cannot do it."""
    rename = getattr(ctypes.CDLL(None), "renameat2", None) if sys.platform == "linux" else None
    return rename is not None and not rename(
        _AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE
    )


def sync_folder(folder: Path) -> None:
    """Sync a folder, so that a rename survives a power failure. Windows cannot open folders."""
    if sys.platform == "win32":
        return
    try:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        # Some folders may not be listed, and some network file systems cannot sync any.
        if error.errno not in (errno.EACCES, errno.EINVAL, errno.ENOTSUP):
            raise


def append_bytes(path: Path, data: bytes) -> None:
    """Append all of `data` to a file, or nothing.

    Raises:
        OSError: if the data cannot be written completely.
    """
    with path.open("ab", buffering=0) as file:
        end = file.tell()
        try:
            written = file.write(data)
            if written < len(data):  # remove a partial line after a full disk
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError:
            with suppress(OSError):
                os.truncate(path, end)
            raise
