"""Whoever dies, at whatever moment: all ends, or all runs again."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.waiting.events import LIMIT_S, wait_gone, wait_until
from tests.unit.deploy.launcher.federation import DEFAULT, Federation, Launch


@contextmanager
def ends_completely(run: Federation) -> Iterator[None]:
    """Wait after the block until nothing is left of a run."""
    pids = [run.launcher.pid, run.server(), *(node.pid for node in run.nodes.values())]
    yield
    run.launcher.wait(LIMIT_S)
    wait_gone(pids, LIMIT_S)


def again(run: Federation) -> None:
    """Wait until all nodes have been started again."""
    before = dict(run.nodes)
    for _ in DEFAULT:
        run.accept()
    assert sorted(run.nodes) == DEFAULT
    wait_gone([node.pid for node in before.values()], limit=0)


def stop_before_a_restart(run: Federation, server: int) -> None:
    """Kill a node, and stop the warm process before it is ordered to start the node again."""
    os.kill(run.nodes["east-1"].pid, signal.SIGKILL)
    log = run.out / "logs" / "east-1.log"
    wait_until(lambda: "restarts in 0.2 s" in log.read_text())
    os.kill(server, signal.SIGSTOP)


def open_files(pid: int) -> list[Path]:
    """Return what a process has open."""
    found = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it is closed meanwhile
            found.append(link.readlink())
    return found


# -- the warm process -----------------------------------------------------------------------------


@pytest.mark.slow
def test_the_death_of_the_fork_server_ends_the_run(federation: Launch) -> None:
    run = federation("restart=never").up()
    run.nodes["east-1"].order("stubborn")
    os.kill(run.nodes["west"].pid, signal.SIGSTOP)
    with ends_completely(run):
        os.kill(run.server(), signal.SIGKILL)
    code, _, stderr = run.end()
    assert code == 1
    assert "ended with signal SIGKILL" in stderr and "Traceback" not in stderr


@pytest.mark.medium
def test_all_nodes_restart_after_the_death_of_the_fork_server(federation: Launch) -> None:
    run = federation("restart=always").up()
    server = run.server()
    os.kill(server, signal.SIGKILL)
    again(run)
    assert run.server() != server
    for node in run.nodes.values():
        node.order("exit 0")
    assert run.end()[0] == 0


@pytest.mark.slow
def test_a_fork_server_that_dies_with_a_request_unread(federation: Launch) -> None:
    run = federation("restart=always").up()
    server = run.server()
    stop_before_a_restart(run, server)
    log = run.out / "logs" / "east-1.log"
    wait_until(lambda: log in open_files(run.launcher.pid))  # it is ordered at once
    os.kill(server, signal.SIGKILL)
    again(run)
    for node in run.nodes.values():
        node.order("exit 0")
    assert run.end()[0] == 0


# -- the launcher --------------------------------------------------------------------------------


@pytest.mark.some(1)
@pytest.mark.parametrize("nodes", [0, 1, 5, 9])
def test_a_killed_launcher_leaves_nothing(federation: Launch, nodes: int) -> None:
    run = federation()
    for _ in range(nodes):
        run.accept()
    pids = [node.pid for node in run.nodes.values()]
    server = {run.server()} if pids else set()
    run.launcher.kill()
    wait_gone([*pids, *server], LIMIT_S)
    assert all(node.gone() for node in run.nodes.values())


@pytest.mark.slow
def test_a_killed_launcher_leaves_nothing_that_is_stopped_or_stubborn(federation: Launch) -> None:
    run = federation().up()
    run.nodes["east-1"].order("stubborn")
    os.kill(run.nodes["west"].pid, signal.SIGSTOP)
    with ends_completely(run):
        os.kill(run.server(), signal.SIGSTOP)
        run.launcher.kill()


@pytest.mark.medium
@pytest.mark.parametrize("stuck", ["node", "warm process"])
def test_a_launcher_that_is_asked_to_end_does_so(federation: Launch, stuck: str) -> None:
    run = federation().up()
    with ends_completely(run):
        os.kill(run.nodes["east"].pid if stuck == "node" else run.server(), signal.SIGSTOP)
        run.launcher.terminate()
    assert run.end()[0] == 130


@pytest.mark.slow
def test_a_second_signal_stops_the_launcher_without_waiting(federation: Launch) -> None:
    run = federation("name=patient").up()
    run.nodes["east-1"].order("stubborn")
    with ends_completely(run):
        run.launcher.terminate()
        assert run.nodes["east-2"].gone()  # it is being stopped
        run.launcher.terminate()
    assert run.end()[0] == 130
