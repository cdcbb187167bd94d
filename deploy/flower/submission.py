"""Starts a run at an edge's own SuperLink, with `flwr run`."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import tomllib
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import tomli_w

from hierfl.deploy.flower.home import get_flower_home
from hierfl.deploy.flower.invitation import FlowerNode, JoinInvitation
from hierfl.deploy.flower.programs import find_flower_program, get_wrapper_folder
from hierfl.errors import ConfigError, RunFailed
from hierfl.limits import MAX_LINE_CHARS
from hierfl.link.flower_compat import make_run_status_reader

RUN_STARTED_PATTERN = re.compile(r"started run (\d+)")
LOG_TAIL_LINES = 8
ERROR_BOX_CHARS = " \n│╭╮╰╯─"
"""The characters with which the flwr command frames its errors."""


def submit_edge_run(node: FlowerNode, invitation: JoinInvitation, link: str) -> None:
    """Submit the same app to the edge's own SuperLink; with `link = "stream"`, wait for its end.

    Args:
        node: the edge or region; docs/flower/flower-engine.md lists the keys of its node config.
        invitation: the invitation from the edge's parent.
        link: "stream", or "flower" to return as soon as the submitted run has started.

    Raises:
        ConfigError: if the node config does not name the SuperLink.
        RunFailed: if the run fails, with the end of its log.
    """
    run_config = {
        "tier": "edge",
        "link": link,
        "upstream": invitation.address,
        "token": invitation.token,
        "node": node.name,
        "certs": str(node.certs or ""),
        "wait": invitation.wait,
        "devices": node.get_config_number("edges") or node.get_config_number("devices"),
        "link-address": str(node.config.get("link-address", "127.0.0.1:0")),
        "parent": invitation.parent,
        "rounds": node.get_config_number("rounds"),
        "reserve": node.get_config_number("reserve"),
        "later": str(node.config.get("later", "")),
        "config": invitation.config,
    }
    start_flower_run(find_app_folder(), node, run_config, wait_for_end=link == "stream")


def find_app_folder() -> Path:
    """Return the folder of the running app, which Flower adds to `sys.path`.

    Raises:
        ConfigError: if no folder on `sys.path` has a Flower app.
    """
    for folder in map(Path, sys.path):
        is_project = (folder / "pyproject.toml").is_file()
        if is_project and "app" in read_pyproject(folder).get("tool", {}).get("flwr", {}):
            return folder
    raise ConfigError("", "no folder on the path has a pyproject.toml with [tool.flwr.app]")


def read_pyproject(folder: Path) -> dict[str, Any]:
    """Return the content of a folder's pyproject.toml."""
    return tomllib.loads((folder / "pyproject.toml").read_text(encoding="utf-8"))


def get_own_superlink(node: FlowerNode) -> str:
    """Return the name of the connection to an edge's own SuperLink.

    Raises:
        ConfigError: if the edge's node config does not name the connection.
    """
    superlink = node.config.get("superlink")
    if not superlink:
        raise ConfigError(
            "superlink",
            f"the node config of edge {node.name} does not name its own SuperLink",
            'Start the SuperNode with --node-config \'name="..." superlink="..."\'; superlink is '
            "a connection in Flower's configuration on that machine.",
        )
    return str(superlink)


def start_flower_run(
    app: Path, node: FlowerNode, run_config: Mapping[str, Any], *, wait_for_end: bool
) -> int:
    """Submit an app to an edge's own SuperLink; return the run id.

    Args:
        app: the app's folder.
        node: the edge.
        run_config: values that override the app's run config.
        wait_for_end: whether to wait for the end of the run and log its output.

    Raises:
        ConfigError: see `get_own_superlink`.
        RunFailed: if the run cannot be started or, with `wait_for_end`, fails; with the end of its
            log.
    """
    name = node.name
    superlink = get_own_superlink(node)
    # The run config contains the link's secret token, so it is not passed as an argument.
    with _write_private_toml(run_config) as file:
        command = [_find_flwr_command(), "run", str(app), superlink]
        command += ["--stream"] if wait_for_end else []
        with subprocess.Popen(
            [*command, "--run-config", str(file)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            text=True,
        ) as process:
            run_id, last_lines = _stream_run_output(process, name, superlink)
    if run_id is None:
        raise RunFailed(
            f"edge {name} could not start a run at its SuperLink: {' '.join(last_lines)}"
        )
    if wait_for_end:
        _check_run_completed(run_id, superlink, name, last_lines)
    return int(run_id)


def _find_flwr_command() -> str:
    """Return the path of `flwr`, preferring the faster wrapper of `hierfl flower up`."""
    wrapper = get_wrapper_folder(get_flower_home()) / "flwr"
    return str(wrapper) if wrapper.exists() else find_flower_program("flwr")


def _stream_run_output(
    process: subprocess.Popen[str], name: str, superlink: str
) -> tuple[str | None, list[str]]:
    """Log a run's output until it ends; return its id and its last lines.

    If this process is stopped earlier, the run is stopped, too.
    """
    assert process.stdout is not None
    run_id = None
    last_lines = deque[str](maxlen=LOG_TAIL_LINES)
    try:
        while line := process.stdout.readline(MAX_LINE_CHARS):
            print(f"{name} | {line}", end="", flush=True)
            if words := line.strip(ERROR_BOX_CHARS):
                last_lines.append(words)
            if run_id is None and (started := RUN_STARTED_PATTERN.search(line)):
                run_id = started[1]
    except BaseException:
        process.terminate()
        if run_id is not None:
            stop = [_find_flwr_command(), "stop", run_id, superlink]
            subprocess.run(stop, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=False)
        raise
    return run_id, list(last_lines)


def _check_run_completed(run_id: str, superlink: str, name: str, last_lines: list[str]) -> None:
    """Check that a run has completed.

    Raises:
        RunFailed: if the run has another status, with the reason if it is known.
    """
    status = make_run_status_reader(superlink, int(run_id))()
    if status is None:
        raise RunFailed(f"edge {name}: the status of run {run_id} is not known")
    if status.sub_status != "completed":
        # "rror" matches both "Error" and "error".
        words = [status.details, *(line for line in last_lines if "rror" in line)]
        ended = status.sub_status or status.status
        raise RunFailed(f"the run of edge {name} has ended as {ended}: {' '.join(words)}")


@contextmanager
def _write_private_toml(values: Mapping[str, Any]) -> Iterator[Path]:
    """Write values to a file that only this user can read; arguments are visible to all users."""
    with tempfile.NamedTemporaryFile(suffix=".toml") as file:
        tomli_w.dump(values, file)
        file.flush()
        yield Path(file.name)
