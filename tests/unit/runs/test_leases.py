"""Locks on file systems where flock(2) succeeds on every machine at once."""

from __future__ import annotations

import os
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from hierfl.errors import RunFailed
from hierfl.runs import leases, locks
from hierfl.runs.locks import find_lock_holder, hold_lock
from tests.support.waiting.events import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's mount table")

machine = threading.local()


def mount(folder, monkeypatch, file_system):
    """Make the mount table say that a folder is on the given file system."""
    device = folder.stat().st_dev
    table = folder / "mountinfo"
    table.write_text(
        "21 1 999:9 / /other rw - gpfs other rw\n"
        f"40 21 {os.major(device)}:{os.minor(device)} / /scratch rw shared:7 - {file_system}\n"
    )
    monkeypatch.setattr(leases, "MOUNT_TABLE", table)


@pytest.fixture
def lock(tmp_path, monkeypatch):
    """Return a lock file on GPFS, where each thread is the machine `machine.name`."""
    mount(tmp_path, monkeypatch, "gpfs scratch rw")
    machine.name = "n1"
    monkeypatch.setattr(socket, "gethostname", lambda: machine.name)
    monkeypatch.setattr(locks, "lock_descriptor", lambda *_, **__: True)
    monkeypatch.setattr(leases, "POLL_INTERVAL_S", 0.01)
    return tmp_path / ".lock"


def leave_lease(lock, host, age_s):
    """Leave the files of an owner that was killed."""
    lock.touch()
    lease = lock.with_name(".lock.lease")
    lease.write_text(host)
    os.utime(lease, (time.time() - age_s,) * 2)
    return lease


@pytest.mark.parametrize(
    ("file_system", "is_local"),
    [
        ("gpfs scratch rw", True),
        ("beegfs beegfs_nodev rw,cfgFile=/etc/beegfs/beegfs-client.conf", True),
        ("lustre 192.0.2.1@tcp:/fs rw,localflock,lazystatfs", True),
        ("lustre 192.0.2.1@tcp:/fs rw,flock,lazystatfs", False),
        ("nfs files:/home rw,vers=3,nolock,local_lock=all", True),
        ("nfs4 files:/home rw,vers=4.2,local_lock=none", False),
        ("ext4 /dev/sda1 rw", False),
    ],
)
def test_only_local_locks_get_a_lease(tmp_path, monkeypatch, file_system, is_local):
    mount(tmp_path, monkeypatch, file_system)
    with hold_lock(tmp_path / ".lock", "it"):
        assert (tmp_path / ".lock.lease").exists() == is_local
    assert not (tmp_path / ".lock.lease").exists()


def test_another_machine_is_kept_out_until_the_owner_ends(lock):
    with hold_lock(lock, "the trial"):
        machine.name = "n2"
        assert find_lock_holder(lock) == 0
        with pytest.raises(RunFailed, match="on 'n1'"), hold_lock(lock, "the trial"):
            pass
        machine.name = "n1"
    machine.name = "n2"
    assert find_lock_holder(lock) is None
    with hold_lock(lock, "the trial"):
        pass


def test_the_owner_renews_its_lease(lock, monkeypatch):
    monkeypatch.setattr(leases, "RENEWAL_INTERVAL_S", 0.01)
    with hold_lock(lock, "it"):
        lease = leave_lease(lock, "n1", 1000)
        wait_until(lambda: lease.stat().st_mtime > time.time() - 500)


@pytest.mark.parametrize(("host", "age_s"), [("n1", 0), ("n2", 59.8), ("n2", 1000), ("", 1000)])
def test_the_lease_of_a_killed_owner_is_taken_over(lock, host, age_s):
    lease = leave_lease(lock, host, age_s)
    with hold_lock(lock, "it"):
        assert lease.read_text() == "n1"


@pytest.mark.parametrize("has_expired_lease", [False, True])
def test_one_of_many_machines_wins(lock, has_expired_lease):
    if has_expired_lease:
        leave_lease(lock, "gone", 1000)
    barrier = threading.Barrier(8, timeout=60)

    def contend(number):
        machine.name = f"n{number}"
        with ExitStack() as stack:
            stack.callback(barrier.wait)
            barrier.wait()
            try:
                with hold_lock(lock, "it"):
                    stack.close()  # hold the lock until all have tried
            except RunFailed:
                return False
            return True

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(contend, range(8))) == 1
