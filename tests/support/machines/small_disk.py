"""A file system that a test can fill."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.waiting.events import wait_until


class Disk:
    """A file system of its own, in memory.

    Attributes:
        place: where it is mounted.
    """

    def __init__(self, place: Path, size: str) -> None:
        self.place = place
        self._mount("-t", "tmpfs", "-o", f"size={size}", "tmpfs")

    def read_only(self, yes: bool) -> None:
        """Remount, which is refused until killed processes have closed their files."""
        command = ["mount", "-o", f"remount,{'ro' if yes else 'rw'}", str(self.place)]
        wait_until(lambda: subprocess.run(command, capture_output=True).returncode == 0)

    def resize(self, size: str) -> None:
        self._mount("-o", f"remount,size={size}")

    def fill(self) -> None:
        """Leave no room."""
        with (self.place / "filler").open("ab", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 16))

    def make_room(self) -> None:
        (self.place / "filler").unlink()

    def _mount(self, *arguments: str) -> None:
        subprocess.run(["mount", *arguments, str(self.place)], check=True, capture_output=True)


@contextmanager
def mount_disk(place: Path, size: str) -> Iterator[Disk]:
    """Yield a disk at an existing folder, or skip the test."""
    try:
        disk = Disk(place, size)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("mounting a tmpfs needs rights that this process does not have")
    try:
        yield disk
    finally:
        subprocess.run(["umount", "-l", str(place)], capture_output=True, check=False)
