"""The folder of a `hierfl flower up`, which is also Flower's FLWR_HOME."""

from __future__ import annotations

import os
import signal
import sys
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import tomli_w

from hierfl.config import CLOUD
from hierfl.deploy.flower import warm
from hierfl.deploy.flower.commands import SuperLink, SuperNode
from hierfl.errors import ConfigError
from hierfl.runs.owner import holder, owner

DOWN_S = 90.0
"""Seconds within which `hierfl flower up` must stop."""

POLL, POLL_S = "FLWR_SUPEREXEC_TASK_POLL_INTERVAL", "0.5"
"""Flower's polling interval for new tasks, in seconds; Flower's default is 1. The start of an app
on a tree of nodes takes several intervals. Shorter ones keep the processor busy: with 0.1, eleven
nodes on two cores take half as long again for a training step."""

LOCK, PARTS = "up.lock", "up.txt"
"""Files in FLWR_HOME: the lock of the process of `hierfl flower up`, and what it has started."""


def flower_home() -> Path:
    """Return FLWR_HOME, Flower's folder on this machine."""
    return Path(os.environ.get("FLWR_HOME", Path.home() / ".flwr"))


@contextmanager
def owned(home: Path, what: Sequence[str]) -> Iterator[None]:
    """Create and lock the folder, and write there what runs with it.

    Raises:
        ConfigError: if it cannot be written to.
        RunFailed: if another `hierfl flower up` uses it.
    """
    with ExitStack() as stack:
        try:
            home.mkdir(parents=True, exist_ok=True)
            stack.enter_context(owner(home / LOCK, str(home)))
            (home / PARTS).write_text(", ".join(what), encoding="utf-8")
        except OSError as error:
            raise ConfigError("--home", f"cannot write into {home}: {error.strerror}") from None
        yield


def environment(home: Path) -> dict[str, str]:
    """Return environment variables for Flower's programs."""
    places = [warm.folder_of(home), Path(sys.executable).parent, os.environ.get("PATH", "")]
    return {
        "FLWR_HOME": str(home),
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        POLL: os.environ.get(POLL, POLL_S),
        "PATH": os.pathsep.join(map(str, places)),
    }


def add_connections(home: Path, links: Sequence[SuperLink], nodes: Sequence[SuperNode]) -> None:
    """Add connections to these SuperLinks and the cloud's to Flower's configuration.

    Other connections are kept: the folder can be the user's own FLWR_HOME.
    """
    above = [
        SuperLink(str(node.config.get("parent", CLOUD)), node.superlink, node.certs)
        for node in nodes
        if node.role == "edge"
    ]
    if ours := {link.name: link.connection() for link in [*above, *links]}:
        file, config = home / "config.toml", dict[str, Any]()
        with suppress(FileNotFoundError, ValueError):  # a damaged file is replaced
            config = tomllib.loads(file.read_text(encoding="utf-8"))
        config["superlink"] = {**config.get("superlink", {}), "default": links[0].name, **ours}
        file.write_text(tomli_w.dumps(config), encoding="utf-8")


def down(home: Path) -> None:
    """Stop the `hierfl flower up` of a folder, and all processes that it has started.

    Raises:
        ConfigError: if none is running.
        RunFailed: if it does not stop.
    """
    lock = home.absolute() / LOCK
    if not (pid := holder(lock)):
        raise ConfigError("--home", f"no `hierfl flower up` is running with {home}")
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    with owner(lock, str(home), DOWN_S):  # once it has ended
        pass
    parts = (home / PARTS).read_text(encoding="utf-8")
    print(f"down: {parts}")
