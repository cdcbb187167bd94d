"""Adapts the commands of nodes to a container, whose user types Docker's commands instead.

The user of a container cannot add an option to the node's command, so the usual advice in errors
does not apply, and is reworded here. Docker also restarts a node that fails, so a node whose
compose file is outdated prints its error once and then waits.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

from hierfl.errors import (
    CheckpointMismatchError,
    ConfigError,
    HierflError,
    PeerRefused,
    RunFailed,
    format_error,
)
from hierfl.file_names import RunFiles
from hierfl.process.compose_origin import ComposeOrigin
from hierfl.process.container_advice import (
    NODE_VARIABLE,
    OUTDATED_FILE_ADVICE,
    is_in_compose,
    is_in_container,
)
from hierfl.process.service_advice import choose_advice


def adapt_to_container(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate the command of a node; outside a container, the command is unchanged."""

    @functools.wraps(command)
    def run_node(**options: Any) -> None:
        if not is_in_container() or options.get("launched"):
            command(**options)
            return
        uses_compose = is_in_compose()
        if os.getpid() == 1:
            _enter_memory_watch(options.get("name") or options["names"][0], uses_compose)
        is_first_process = NODE_VARIABLE not in os.environ  # others follow with `repeat`
        os.environ[NODE_VARIABLE] = "1"
        if not uses_compose:  # the user has typed the node's options, so the usual advice applies
            command(**options)
            return
        from hierfl.deploy.containers.changes import check_project_unchanged
        from hierfl.migrate.file_lists import migrate_file_options

        with _wait_if_outdated(), _give_compose_advice(options.get("out")):
            if is_first_process:
                check_project_unchanged(options["topology"], options["sets"])
            if not ComposeOrigin.from_environment().follows_git:
                options["sets"] = migrate_file_options(options["sets"])
            command(**options)

    return run_node


def describe_resuming(out: Path | None) -> str:
    """Return how to resume the cloud's run, with {out} in place of its folder."""
    if out is not None and is_in_container():
        return "start the containers again" if is_in_compose() else "start this container again"
    by_hand = "run the same command with --out {out}, and start each node that has ended"
    return choose_advice(by_hand, "start the cloud again")


def describe_new_run(folder: Path) -> str:
    """Return the end of the message that a run is finished: with Compose, how to train again."""
    if not is_in_compose():
        return ""
    from hierfl.deploy.containers.changes import format_restart_commands

    return f"; to keep it and train again:\n{format_restart_commands(folder)}"


def wait_until_stopped(error: HierflError) -> None:
    """Show an error once, and never return: Docker restarts a node after any exit code but 0."""
    error.hint = f"{error.hint}\nThis container does nothing until you stop it."
    print(format_error(error), file=sys.stderr, flush=True)
    threading.Event().wait()


def _enter_memory_watch(name: str, uses_compose: bool) -> NoReturn:
    """Replace this process by `memory_watch`, which runs the same command as its child."""
    from hierfl.process import memory_watch
    from hierfl.process.resources import find_memory_events, read_memory_limit

    limit = read_memory_limit()
    option = f"hierfl compose --memory {name}=SIZE" if uses_compose else "docker run --memory SIZE"
    error = RunFailed(
        f"{name} was killed: out of memory; its container has "
        + (f"a limit of {limit >> 20}M" if limit else "no limit"),
        (f"Raise it with `{option}`" if limit else "Give Docker more")
        + ", or use a smaller model or algorithm.batch_size.",
    )
    watch = [memory_watch.__file__, str(find_memory_events() or ""), format_error(error)]
    os.execv(sys.executable, [sys.executable, "-P", "-S", *watch, *sys.orig_argv])


@contextmanager
def _give_compose_advice(out: Path | None) -> Iterator[None]:
    """Reword the errors about options that the compose file gives, and not the user."""
    from hierfl.deploy.containers import layout
    from hierfl.deploy.containers.changes import OutdatedProjectError, format_restart_commands
    from hierfl.runs.resume import LostStateError

    try:
        yield
    except LostStateError as error:
        error.hint = f"{error.hint}\nOr begin anew:\n{format_restart_commands(out)}"
        raise
    except (ConfigError, PeerRefused) as error:
        key = error.path if isinstance(error, ConfigError) else ""
        is_about_run = key == "--out" or isinstance(error, CheckpointMismatchError)
        if is_about_run and out is not None and (out / RunFiles.CONFIG).is_file():
            raise OutdatedProjectError(error.message.removeprefix("--out: "), out) from None
        advice = ""
        if key == "--name" or "address" in key:
            advice = OUTDATED_FILE_ADVICE
        elif (is_about_run or isinstance(error, PeerRefused)) and out is None:
            name = ComposeOrigin.from_environment().name
            commands = format_restart_commands(Path(layout.STATE_PATH, name) if name else None)
            advice = (
                "If you have changed the topology, code or data, stop and start all containers.\n"
                f"If the run cannot go on with the change, begin anew:\n{commands}"
            )
        error.hint = f"{error.hint or ''}\n{advice}".strip()
        raise


@contextmanager
def _wait_if_outdated() -> Iterator[None]:
    """Apply `wait_until_stopped` to an `OutdatedProjectError` of the block."""
    from hierfl.deploy.containers.changes import OutdatedProjectError

    try:
        yield
    except OutdatedProjectError as error:
        wait_until_stopped(error)
