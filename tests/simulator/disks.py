"""Lets the writes of simulated nodes fail or get lost, whichever function makes them."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

_CHANGES = frozenset(["open", "os.mkdir", "os.rename", "os.remove", "os.rmdir"])


class SyncedFiles:
    """What a disk keeps in a power cut: only the synced contents and names of files.

    Removals take effect at once, which is the worse case. So do changes of folders.
    """

    def __init__(self) -> None:
        self._contents: dict[int, bytes] = {}  # by inode
        self._inodes: dict[int, dict[str, int]] = {}  # by the folder's inode, and name

    def sync(self, descriptor: int, wait: Callable[[], None]) -> None:
        """Keep a file or folder as it is now, unless the process ends during `wait`."""
        path = Path(f"/proc/self/fd/{descriptor}")
        inode = path.stat().st_ino
        if path.is_dir():
            inodes = {entry.name: entry.inode() for entry in os.scandir(path)}
            wait()
            self._inodes[inode] = inodes
        else:
            content = path.read_bytes()
            wait()
            self._contents[inode] = content

    def drop_unsynced_writes(self, folder: Path) -> None:
        """Leave in a folder what a power cut leaves."""
        for path in [*filter(Path.is_file, folder.rglob("*"))]:
            inodes = self._inodes.get(path.parent.stat().st_ino, {})
            if path.name not in inodes:
                path.unlink()
                continue
            content = self._contents.get(inodes[path.name], b"")
            if content != path.read_bytes():
                path.write_bytes(content)
            inodes[path.name] = path.stat().st_ino
            self._contents[inodes[path.name]] = content


def install_disk_faults(find_fault: Callable[[str], str]) -> None:
    """Ask `find_fault` before each change of a path; it returns the kind of fault, if any."""

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _CHANGES:
            return
        if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return
        path = str(arguments[0])
        fault = find_fault(path)
        if fault == "read-only disk":
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
        if fault and event in ("open", "os.mkdir"):
            if event == "open" and arguments[2] & os.O_TRUNC:
                with suppress(FileNotFoundError):  # a full disk fails only after this
                    os.truncate(path, 0)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    sys.addaudithook(audit)
