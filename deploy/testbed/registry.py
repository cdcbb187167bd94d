"""The register of testbeds: one file each, so that the next start can remove what was left behind.

A launcher holds a lock on its file while it runs. The kernel releases the lock when the launcher
ends, for whatever reason, so a file without a lock belongs to a launcher that is dead. What it has
left is found by the names of its namespaces, also if its record is damaged.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from hierfl.errors import HierflError
from hierfl.process.warm import NAMESPACES

FOLDER = Path("/run/hierfl/testbeds")


@dataclass(frozen=True)
class Record:
    """The record of a testbed, written before any part of it is created.

    Attributes:
        run: the run folder.
        switch: the namespace of the bridges.
        cuts: node -> the port at the switch that connects it to its parent.
    """

    run: str
    switch: str
    cuts: dict[str, str]


def testbed_name(launcher: int | str) -> str:
    """Return the start of the names of a testbed's namespaces, given the pid of its launcher."""
    return f"hierfl-{launcher}"


def _remove(launcher: int | str) -> None:
    """Kill all processes in the namespaces of a launcher, and remove the namespaces."""
    names = [place.name for place in NAMESPACES.glob(f"{testbed_name(launcher)}[-.]*")]
    kill_inside(names)
    for name in names:
        subprocess.run(
            ["ip", "netns", "delete", name], stderr=subprocess.DEVNULL, start_new_session=True
        )


def kill_inside(namespaces: list[str]) -> None:
    """Kill the processes in these namespaces."""
    inodes = {f"net:[{(NAMESPACES / name).stat().st_ino}]" for name in namespaces}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):
                if os.readlink(entry / "ns" / "net") in inodes:
                    os.kill(int(entry.name), signal.SIGKILL)


@contextmanager
def kept(record: Record) -> Iterator[None]:
    """Keep a record of a testbed; on exit, remove the testbed and the record.

    Raises:
        HierflError: if the file cannot be written.
    """
    file = FOLDER / f"{os.getpid()}.json"
    beside = file.with_suffix(".part")
    try:
        beside.write_text(json.dumps(asdict(record)), encoding="utf-8")
        handle = os.open(beside, os.O_RDWR)
        fcntl.flock(handle, fcntl.LOCK_EX)
        beside.rename(file)  # with its lock
    except OSError as error:
        raise HierflError(f"cannot write {file}: {error.strerror}") from error
    try:
        yield
    finally:
        _remove(os.getpid())
        file.unlink(missing_ok=True)
        os.close(handle)


def sweep() -> None:
    """Remove the testbeds of launchers that are dead.

    Raises:
        HierflError: if the records cannot be read or written.
    """
    try:
        FOLDER.mkdir(parents=True, exist_ok=True, mode=0o755)
        for file in FOLDER.glob("*.json"):
            with suppress(BlockingIOError, FileNotFoundError), file.open("r+b") as handle:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                _remove(file.stem)
                file.unlink()
    except OSError as error:
        raise HierflError(f"cannot read or write {FOLDER}: {error.strerror}") from error


def running() -> list[Record]:
    """Return the testbeds whose launcher is running."""
    found = []
    for file in sorted(FOLDER.glob("*.json")):
        with suppress(FileNotFoundError), file.open("r+b") as handle:
            try:
                fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                found.append(Record(**json.load(handle)))
    return found
