"""A node that kills once, at a chosen moment: `saboteur.py POINT OUT VICTIM ARGUMENTS...`.

POINT is MODULE:NAME@N:before or :after: at the Nth call of that function, before it or after it,
this process sends SIGKILL to the node VICTIM, which may be itself, of the run in OUT, unless the
file OUT/sabotaged is there, which it makes. ARGUMENTS are passed to `hierfl`.
For several kills, POINT and VICTIM are lists with commas, and the later files have a number.
"""

from __future__ import annotations

import functools
import importlib
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil


def arm(point: str, out: Path, victim: str, marker: Path) -> None:
    """Replace the function by one that kills."""
    place, _, moment = point.partition("@")
    number, _, when = moment.partition(":")
    module_name, _, path = place.partition(":")
    owner: Any = importlib.import_module(module_name)
    *owners, name = path.split(".")
    for part in owners:
        owner = getattr(owner, part)
    original: Callable[..., Any] = getattr(owner, name)
    calls = marker.with_suffix(".calls")  # a byte for each, also from before a restart

    @functools.wraps(original)
    def deadly(*args: Any, **kwargs: Any) -> Any:
        # Append first: before that, two threads could see the same size, and skip a number.
        with calls.open("ab", buffering=0) as counter:
            counter.write(b".")
            left = int(number) - counter.tell()
        if left == 0 and when == "before":
            die()
        result = original(*args, **kwargs)
        if left == 0:
            die()
        return result

    def die() -> None:
        if not marker.exists():
            marker.touch()
            os.kill(pid_of(victim, out), signal.SIGKILL)

    setattr(owner, name, deadly)


def pid_of(victim: str, out: Path) -> int:
    """Return the process of a node of the run in `out`."""
    for process in psutil.process_iter(["cmdline"], ad_value=[]):
        title = " ".join(process.info["cmdline"])
        if f"{out / 'config.yaml'} --name {victim} " in f"{title} ":
            return process.pid
    raise AssertionError(f"{victim} is not running")


if __name__ == "__main__":
    from hierfl.cli import main

    folder = Path(sys.argv[2])
    kills = zip(sys.argv[1].split(","), sys.argv[3].split(","), strict=True)
    for position, (when, whom) in enumerate(kills):
        arm(when, folder, whom, folder / f"sabotaged{position or ''}")
    main(sys.argv[4:])
