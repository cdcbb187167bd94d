"""Lets the writes of simulated nodes fail, whichever function of Python makes them."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

_CHANGES = frozenset(["open", "os.mkdir", "os.rename", "os.remove", "os.rmdir"])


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
