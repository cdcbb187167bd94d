"""File locks that give one process ownership of a folder until that process ends.

On Linux and macOS these are flock(2) locks: forked children share the lock, other started programs
do not. The lock file holds the owner's process id. The file is never removed, since two processes
could then lock two different files with the same name.

On a file system without locks, the file names its owner until the owner ends. Only the owner's
machine can check whether that process still runs; other machines assume that it does. Where locks
hold only within each machine, the owner also takes a lease; see `hierfl.runs.leases`.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from filelock import lock_descriptor

from hierfl.errors import RunFailed
from hierfl.runs.leases import has_machine_local_locks, hold_lease, is_leased_elsewhere

log = logging.getLogger(__name__)

MAX_POLL_INTERVAL_S = 0.1

MIN_LOCK_WAIT_S = 0.05
"""The minimum seconds to wait for a lock, since `find_lock_holder` takes locks briefly."""

LOCKS_UNSUPPORTED_ERRORS = {errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL}
"""The errors of file systems without locks."""


@contextmanager
def hold_lock(file: Path, description: str, wait: float = 0.0) -> Iterator[None]:
    """Hold a lock while the context is open.

    Args:
        file: the lock file, in an existing folder.
        description: the locked object, for the error message.
        wait: seconds to wait until another owner has ended.

    Raises:
        RunFailed: another process has the lock.
        OSError: the file cannot be written.
    """
    with ExitStack() as stack:
        handle = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
        stack.callback(os.close, handle)
        try:
            if not _try_lock(handle, wait):
                raise _make_in_use_error(handle, description)
            if has_machine_local_locks(handle):
                stack.enter_context(hold_lease(file, description, wait))
            _write_owner(handle)
        except OSError as error:
            if error.errno not in LOCKS_UNSUPPORTED_ERRORS:
                raise
            # Without locks, the owner named in the file is the only guard. Reading and writing that
            # name is not atomic, hence the warning.
            _wait_for_recorded_owner(handle, file, description, wait)
            log.warning(
                "%s cannot be locked on this file system: do not start two processes with it at "
                "the same moment",
                description,
            )
            _write_owner(handle, unlocked=True)
            stack.callback(_erase_owner, handle, os.getpid())
        yield


def keep_lock_until_exit(file: Path) -> None:
    """Take a lock that lasts until this process ends, even if it calls exec.

    The lock only shows that the process runs, so nothing happens if it cannot be taken.
    """
    with suppress(OSError):
        handle = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
        os.set_inheritable(handle, True)
        try:
            if _try_lock(handle):
                _write_owner(handle)
        except OSError:  # the file system has no locks
            _write_owner(handle, unlocked=True)


def find_lock_holder(file: Path) -> int | None:
    """Return the lock holder's process id; 0 if the holder is unknown, None if the lock is free."""
    try:
        handle = os.open(file, os.O_RDWR)
    except OSError:
        return None
    try:
        if _try_lock(handle):
            return 0 if has_machine_local_locks(handle) and is_leased_elsewhere(file) else None
        with suppress(OSError, ValueError, KeyError, TypeError):
            return int(_read_owner(handle)["pid"])
        return 0
    except OSError:
        return _find_recorded_owner(handle)
    finally:
        os.close(handle)


def _find_recorded_owner(handle: int) -> int | None:
    """Return the id of the running process named in a lock file, on a file system without locks.

    The result is 0 for a process on another machine, and None if there is no owner.
    """
    try:
        found = _read_owner(handle)
        if not found.get("unlocked"):
            return None
        if found["host"] != socket.gethostname():
            return 0
        pid = int(found["pid"])
        if sys.platform != "win32":  # on Windows, os.kill would end the process
            with suppress(PermissionError):  # the process exists, but is another user's
                os.kill(pid, 0)
    except (OSError, ValueError, KeyError, TypeError, OverflowError):
        return None
    return pid


def _wait_for_recorded_owner(handle: int, file: Path, description: str, wait: float) -> None:
    """Wait until the lock file names no running owner; raise RunFailed after `wait` seconds."""
    deadline = time.monotonic() + wait
    while _find_recorded_owner(handle) is not None:
        if time.monotonic() >= deadline:
            raise RunFailed(
                _make_in_use_error(handle, description).message,
                f"This file system has no locks. If that process was killed, delete {file}.",
            )
        time.sleep(MAX_POLL_INTERVAL_S)


def _erase_owner(handle: int, pid: int) -> None:
    if os.getpid() == pid:  # not in a forked child
        with suppress(OSError):
            os.ftruncate(handle, 0)


def _try_lock(handle: int, wait: float = 0.0) -> bool:
    """Take the lock of an open file; return whether this was possible within `wait` seconds."""
    deadline = time.monotonic() + max(wait, MIN_LOCK_WAIT_S)
    pause = 0.001
    while not lock_descriptor(handle, blocking=False):
        if time.monotonic() >= deadline:
            return False
        time.sleep(pause)
        pause = min(2 * pause, MAX_POLL_INTERVAL_S)
    return True


def _write_owner(handle: int, **more: bool) -> None:
    """Write the owner's process id and host into the lock file, unless the disk is full."""
    text = json.dumps({"pid": os.getpid(), "host": socket.gethostname(), **more})
    with suppress(OSError):
        os.ftruncate(handle, 0)
        os.lseek(handle, 0, os.SEEK_SET)
        os.write(handle, text.encode())


def _read_owner(handle: int) -> Mapping[str, Any]:
    """Return the JSON object in a lock file, without reading the first byte, which Windows locks.

    Raises:
        ValueError: if the file does not hold a JSON object.
    """
    os.lseek(handle, 1, os.SEEK_SET)
    found: Mapping[str, Any] = json.loads(b"{" + os.read(handle, 4096))
    return found


def _make_in_use_error(handle: int, description: str) -> RunFailed:
    owner = "another process"
    with suppress(OSError, ValueError, KeyError, TypeError):
        found = _read_owner(handle)
        where = "" if found["host"] == socket.gethostname() else f" on {str(found['host'])[:64]!r}"
        owner = f"process {int(found['pid'])}{where}"
    return RunFailed(f"{description} is in use by {owner}", "Stop it first, or use another folder.")
