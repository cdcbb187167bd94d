"""Leases that exclude other machines, on shared file systems whose locks do not.

On GPFS, for example, flock(2) succeeds on every machine at once. Creating a file exclusively is
atomic for all machines, so the owner of a lock also creates `LOCK.lease`, and removes it at the
end. A killed owner cannot do so, hence the owner renews the file's time, and a lease that is not
renewed expires. The clocks of the machines must agree to a few seconds.

filelock's `SoftFileLease` does not serve here: it lets a lease expire only after the contender has
watched it for the whole duration, whereas our commands try once.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hierfl.errors import RunFailed
from hierfl.process.resources import read_kernel_file

MOUNT_TABLE = Path("/proc/self/mountinfo")

LOCAL_LOCK_FILE_SYSTEMS = {"gpfs", "beegfs"}
"""File systems on which flock(2) holds within one machine: always, or by default."""

LOCAL_LOCK_MOUNT_OPTIONS = {"localflock", "localflocks", "local_lock=flock", "local_lock=all"}
"""The mount options of Lustre, GFS2, OCFS2 and NFS that limit flock(2) to one machine."""

RENEWAL_INTERVAL_S = 5.0

OVERDUE_AFTER_S = 15.0
"""The age of a lease at which its owner may be dead. Contenders then wait to find that out."""

EXPIRY_AFTER_S = 60.0
"""The age of a lease at which another machine takes it over."""

POLL_INTERVAL_S = 0.2


def has_machine_local_locks(handle: int) -> bool:
    """Return whether an open file is on a shared file system whose locks hold per machine only."""
    if sys.platform != "linux":
        return False
    device = os.fstat(handle).st_dev
    for line in read_kernel_file(MOUNT_TABLE).splitlines():
        mount, _, file_system = line.partition(" - ")  # see proc_pid_mountinfo(5)
        if mount.split()[2:3] == [f"{os.major(device)}:{os.minor(device)}"]:
            kind, *_, options = file_system.split()
            has_option = not LOCAL_LOCK_MOUNT_OPTIONS.isdisjoint(options.split(","))
            return kind in LOCAL_LOCK_FILE_SYSTEMS or has_option
    return False


@contextmanager
def hold_lease(lock_file: Path, description: str, wait: float) -> Iterator[None]:
    """Hold the lease of a lock file while the context is open. The caller must hold its lock.

    Args:
        lock_file: the lock file.
        description: the locked object, for the error message.
        wait: seconds to wait until an owner on another machine has ended.

    Raises:
        RunFailed: a process on another machine has the lease.
        OSError: the lease cannot be written.
    """
    lease = _get_lease_file(lock_file)
    _acquire_lease(lease, description, time.monotonic() + wait)
    owner_pid = os.getpid()
    released = threading.Event()
    renewer = threading.Thread(target=_renew_lease, args=(lease, released), daemon=True)
    renewer.start()
    try:
        yield
    finally:
        if os.getpid() == owner_pid:  # not in a forked child
            released.set()
            renewer.join()
            with suppress(OSError):
                # A process that was suspended for long may have lost its lease.
                if _read_lease(lease)[0] == socket.gethostname():
                    lease.unlink()


def is_leased_elsewhere(lock_file: Path) -> bool:
    """Return whether another machine has a lease on a lock file that has not expired."""
    try:
        return not _is_abandoned(*_read_lease(_get_lease_file(lock_file)))
    except OSError:
        return False


def _get_lease_file(lock_file: Path) -> Path:
    return lock_file.with_name(f"{lock_file.name}.lease")


def _read_lease(lease: Path) -> tuple[str, int]:
    """Return the owner's host name, and the time of the last renewal in ns since the epoch."""
    with lease.open("rb") as file:  # opening makes NFS refresh its cached attributes
        return file.read(256).decode(errors="replace"), os.fstat(file.fileno()).st_mtime_ns


def _measure_age_s(renewed_ns: int) -> float:
    return (time.time_ns() - renewed_ns) / 1e9


def _is_abandoned(host: str, renewed_ns: int) -> bool:
    """Return whether a lease is without an owner, for a caller that holds this machine's lock."""
    # While the lock is held, a lease with this machine's name can only belong to a dead process.
    return host == socket.gethostname() or _measure_age_s(renewed_ns) > EXPIRY_AFTER_S


def _acquire_lease(lease: Path, description: str, deadline: float) -> None:
    """Create a lease or take it over; raise RunFailed if it is in use at the monotonic deadline."""
    while not _create_exclusively(lease):
        try:
            host, renewed_ns = _read_lease(lease)
        except FileNotFoundError:  # it has just been released
            continue
        # Several machines may find the same abandoned lease, and only one may replace it. The file
        # that decides this stays, or a machine that is slow could win a second time.
        if _is_abandoned(host, renewed_ns) and _create_exclusively(Path(f"{lease}-{renewed_ns}")):
            with suppress(OSError):  # on a full disk, the lease holds without the name
                lease.write_bytes(socket.gethostname().encode())
            return
        is_overdue = OVERDUE_AFTER_S < _measure_age_s(renewed_ns) < EXPIRY_AFTER_S + OVERDUE_AFTER_S
        if time.monotonic() >= deadline and not is_overdue:
            raise RunFailed(
                f"{description} is in use by a process on {host[:64]!r}",
                f"Stop it first, or use another folder. If it was killed, delete {lease}.",
            )
        time.sleep(POLL_INTERVAL_S)


def _create_exclusively(file: Path) -> bool:
    """Create a file with this machine's name; return False if the file exists."""
    try:
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return False
    with suppress(OSError), open(handle, "wb") as stream:  # the disk may be full
        stream.write(socket.gethostname().encode())
    return True


def _renew_lease(lease: Path, released: threading.Event) -> None:
    while not released.wait(RENEWAL_INTERVAL_S):
        with suppress(OSError):  # the next renewal may succeed
            os.utime(lease)
