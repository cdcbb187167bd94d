"""Running testbeds: finds them, cuts their links, kills their nodes, and removes them.

Each has a file, on which its launcher holds a lock. The kernel releases the lock when the launcher
ends, for whatever reason, so a file without a lock belongs to a launcher that is dead. The next
start finds what it has left by the names of its namespaces, also if its record is damaged.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Literal

from hierfl.config import Config
from hierfl.config.types import no_such
from hierfl.deploy.testbed.iproute import batch, require
from hierfl.deploy.testbed.topology import Wiring
from hierfl.errors import ConfigError, HierflError
from hierfl.process.warm import NAMESPACES

FOLDER = Path("/run/hierfl/testbeds")


def testbed_name(launcher: int | str) -> str:
    """Return the start of the names of a testbed's namespaces, given the pid of its launcher."""
    return f"hierfl-{launcher}"


def _remove(launcher: int | str) -> None:
    """Kill all processes in the namespaces of a launcher, and remove the namespaces."""
    names = [place.name for place in NAMESPACES.glob(f"{testbed_name(launcher)}[-.]*")]
    _kill_inside(names)
    for name in names:
        subprocess.run(
            ["ip", "netns", "delete", name], stderr=subprocess.DEVNULL, start_new_session=True
        )


def _kill_inside(namespaces: list[str]) -> None:
    """Kill the processes in these namespaces."""
    inodes = {f"net:[{(NAMESPACES / name).stat().st_ino}]" for name in namespaces}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):
                if os.readlink(entry / "ns" / "net") in inodes:
                    os.kill(int(entry.name), signal.SIGKILL)


@contextmanager
def kept(wiring: Wiring, run: Path) -> Iterator[None]:
    """Keep a record of a testbed, from before its first part is created; on exit, remove both.

    The testbeds of launchers that are dead are removed first.

    Raises:
        HierflError: if the records cannot be read or written.
    """
    record = {"run": str(run.resolve()), "switch": wiring.switch, "cuts": wiring.cuts}
    file = FOLDER / f"{os.getpid()}.json"
    beside = file.with_suffix(".part")
    try:
        FOLDER.mkdir(parents=True, exist_ok=True, mode=0o755)
        for other in FOLDER.glob("*.json"):
            with suppress(BlockingIOError, FileNotFoundError), other.open("r+b") as dead:
                fcntl.flock(dead, fcntl.LOCK_EX | fcntl.LOCK_NB)
                _remove(other.stem)
                other.unlink()
        beside.write_text(json.dumps(record), encoding="utf-8")
        handle = os.open(beside, os.O_RDWR)
        fcntl.flock(handle, fcntl.LOCK_EX)
        beside.rename(file)  # with its lock
    except OSError as error:
        raise HierflError(f"cannot read or write {FOLDER}: {error.strerror}") from error
    try:
        yield
    finally:
        _remove(os.getpid())
        file.unlink(missing_ok=True)
        os.close(handle)


def _running() -> list[dict[str, Any]]:
    """Return the records of the testbeds whose launcher is running."""
    found = []
    for file in sorted(FOLDER.glob("*.json")):
        with suppress(FileNotFoundError), file.open("r+b") as handle:
            try:
                fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                found.append(json.load(handle))
    return found


# -- for `hierfl testbed` and the live page --------------------------------------------------------


def turn(way: Literal["down", "up"], node: str, run: Path | None) -> None:
    """Cut or restore the link between a node and its parent; for the cloud, the links to all edges.

    The port at the switch is set down or up: nothing passes in either direction, and neither end is
    notified.

    Args:
        way: "down" cuts, "up" restores.
        node: the node's name.
        run: the run folder; None if only one testbed runs.

    Raises:
        ConfigError: if there is no such testbed, or no such node in it.
    """
    require()
    record = _chosen(run)
    print(f"{node}: {_turn(record['switch'], record['cuts'], way, node)}")


def actions(config: Config) -> dict[str, Callable[[str], str]]:
    """Return the page's actions on the testbed that this process has built, or is about to build.

    Each takes a node's name, and returns a message. It raises ConfigError if there is no such node,
    and RunFailed if `ip` fails.
    """
    wiring = Wiring(config, testbed_name(os.getpid()))

    def kill(node: str) -> str:
        _kill_inside([_known(node, wiring.namespaces)])
        return "was killed"

    return {
        "kill": kill,
        "cut": partial(_turn, wiring.switch, wiring.cuts, "down"),
        "restore": partial(_turn, wiring.switch, wiring.cuts, "up"),
    }


def _turn(switch: str, cuts: Mapping[str, str], way: str, node: str) -> str:
    batch("ip", [f"link set {_known(node, cuts)} {way}"], switch)
    return "link cut" if way == "down" else "link restored"


def _known(node: str, places: Mapping[str, str]) -> str:
    if node not in places:
        raise no_such("node", node, list(places))
    return places[node]


def _chosen(run: Path | None) -> dict[str, Any]:
    there = _running()
    listed = "\n".join(f"--run {record['run']}" for record in there)
    if run is not None:
        there = [record for record in there if record["run"] == str(run.resolve())]
    if len(there) == 1:
        return there[0]
    start = "Start one with `hierfl run --testbed netns`."
    if run is not None:
        hint = f"Running testbeds:\n{listed}" if listed else start
        raise ConfigError("--run", f"no testbed is running in {run}", hint)
    if there:
        raise ConfigError("--run", "several testbeds are running; name one", listed)
    raise ConfigError("", "no testbed is running on this machine", start)
