"""Nodes of Flower's engine that join a run, leave it, crash or are stopped."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from hierfl.process.ports import PortReservations
from tests.support.flower.engine import (
    HURRIED_PATH,
    LIMIT_S,
    TINY,
    Engine,
    ancestors,
    engine,
    hurried_engine,
    in_memory,
)
from tests.support.nodes.harness import metrics, started
from tests.support.waiting.events import line_with, wait_gone, wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

LONG = TINY | {"algorithm.rounds": 90}
ENDLESS = TINY | {
    "task": "tests.support.flower.paced_task:PacedTask",
    "algorithm.rounds": 1_000_000,
    "algorithm.schedule": "constant",
}


@pytest.mark.slow
def test_a_new_supernode_joins_a_run_and_leaves_it(tmp_path: Path) -> None:
    """It takes one of the free names of the edge whose SuperLink it is connected to."""
    out, tree = tmp_path / "run", "edges=[{name: west, devices: 5, least: 2}]"
    with hurried_engine(tmp_path / "home", "--set", tree) as here:
        joins = [
            "flower",
            "up",
            "device",
            "--name",
            "kitchen",
            "--edge",
            here.address_of("west"),
            "--home",
            str(tmp_path / "more"),
        ]
        endless = ENDLESS | {"edges": 1, "devices": 2, "out": str(out)}
        with here.run(**endless) as run:
            number = number_of(run)
            line_with(run, "round       2/")
            drain = threading.Thread(target=run.stdout.read, daemon=True)  # type: ignore[union-attr]
            drain.start()
            with started(*joins, PYTHONPATH=HURRIED_PATH):
                wait_until(lambda: metrics(out)[-1]["quorum"]["west"] == 3, LIMIT_S)
            wait_until(lambda: metrics(out)[-1]["quorum"]["west"] == 2, LIMIT_S)
            stop(here, number, "cloud", "west")


@pytest.mark.slow
def test_a_new_edge_joins_a_run_and_leaves_it(tmp_path: Path) -> None:
    """The run config has its name; its device gets one of its free names."""
    out, tree = tmp_path / "run", "edges=[{name: west, devices: 1}]"
    with hurried_engine(tmp_path / "home", "--set", tree) as here, PortReservations() as ports:
        superlink = ports.reserve_port("", "127.0.0.1:0")
        joins = [
            "flower",
            "up",
            "edge",
            "--name",
            "porch",
            "--cloud",
            here.address_of("cloud"),
            "--address",
            superlink,
            "--home",
            str(tmp_path / "porch"),
        ]
        device = [
            "flower",
            "up",
            "device",
            "--name",
            "lamp",
            "--edge",
            superlink,
            "--home",
            str(tmp_path / "lamp"),
        ]
        endless = ENDLESS | {"edges": 1, "devices": 1, "later": "porch", "out": str(out)}
        with here.run(**endless) as run:
            number = number_of(run)
            line_with(run, "round       2/")
            drain = threading.Thread(target=run.stdout.read, daemon=True)  # type: ignore[union-attr]
            drain.start()
            with (
                started(*joins, PYTHONPATH=HURRIED_PATH),
                started(*device, PYTHONPATH=HURRIED_PATH),
            ):
                wait_until(lambda: metrics(out)[-1]["quorum"] == {"west": 1, "porch": 1}, LIMIT_S)
            wait_until(lambda: metrics(out)[-1]["quorum"] == {"west": 1}, LIMIT_S)
            stop(here, number, "cloud", "west")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_stopped_run_ends_everywhere_without_links_too(tmp_path: Path) -> None:
    """Stopped while the edges are at work on a round.

    Flower is not hurried, since an edge that ends must allow for its devices' pause between polls.
    """
    slow = ENDLESS | {"algorithm.edge_steps": 30, "link": "flower", "wait": 300.0}
    with engine(tmp_path / "home") as here, here.run(**slow, out=str(tmp_path / "run")) as run:
        number = number_of(run)
        line_with(run, "link = flower: ")
        drain = threading.Thread(target=run.stdout.read, daemon=True)  # type: ignore[union-attr]
        drain.start()
        log = here.home / "logs" / "supernode-east-0.log"
        wait_until(lambda: log.read_text().count("Sent successfully") > 3, LIMIT_S)
        stop(here, number)


@pytest.fixture(scope="module")
def here(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """One engine for the tests below. It polls until the file ends, so other tests go above.

    A killed SuperLink lists its run as running for another minute, so those tests come last.
    """
    with hurried_engine(tmp_path_factory.mktemp("home")) as here:
        yield here


@pytest.fixture(scope="module")
def long_hash(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The hash of `LONG` in one process."""
    return in_memory(LONG, tmp_path_factory.mktemp("memory") / "run")


@pytest.mark.slow
def test_a_device_that_crashes_rejoins_and_a_stopped_run_ends_everywhere(
    here: Engine, tmp_path: Path
) -> None:
    """A killed ClientApp and a restarted SuperNode are sent for again; `flwr stop` reaches all."""
    out = tmp_path / "run"
    with here.run(**ENDLESS, out=str(out)) as run, ExitStack() as after_failure:
        number = number_of(run)
        # The next tests use this engine too, and would have to compete with an endless run.
        after_failure.callback(here.flwr, "stop", number, "cloud")
        line_with(run, "round       2/")
        drain = threading.Thread(target=run.stdout.read, daemon=True)  # type: ignore[union-attr]
        drain.start()
        # Flower takes a minute to give up on either; in this order, the two minutes overlap.
        for what in ("flower-supernode", "flwr-clientapp"):
            kill(here, what, "east-1")
            before = len(metrics(out))
            wait_until(partial(lambda before: len(metrics(out)) > before + 2, before), LIMIT_S)
        after_failure.pop_all()
        stop(here, number)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_superlink_that_is_killed_changes_no_bit(
    here: Engine, long_hash: str, tmp_path: Path
) -> None:
    """Its ServerApp, the edge, ends with it; the edge is started again, and its devices follow."""
    with here.run(**LONG, out=str(tmp_path / "run")) as run:
        line_with(run, "round  2/")
        (east,) = [pid for pid, c in here.processes().items() if "/state/east.db" in c]
        os.kill(east, signal.SIGKILL)
        line_with(run, "model " + long_hash)
        run.wait(LIMIT_S)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_run_whose_cloud_is_gone_is_continued_by_the_same_command(
    here: Engine, long_hash: str, tmp_path: Path
) -> None:
    """The cloud's SuperLink is killed, and its ServerApp ends with it."""
    out = str(tmp_path / "run")
    with here.run(**LONG, out=out) as run:
        line_with(run, "round  2/")
        (cloud,) = [pid for pid, c in here.processes().items() if "/state/cloud.db" in c]
        os.kill(cloud, signal.SIGKILL)
        assert run.wait(LIMIT_S) != 0
    done = len(metrics(tmp_path / "run"))
    wait_until(lambda: here.is_listening("cloud"))  # `flower up` has restarted it
    with here.run(**LONG, out=out) as run:
        line_with(run, "model " + long_hash)
        run.wait(LIMIT_S)
    assert 0 < done < 90 and len(metrics(tmp_path / "run")) == 90


def number_of(run: subprocess.Popen[str]) -> str:
    """Return the number of a run that has just been started."""
    found = re.search(r"started run (\d+)", line_with(run, "started run"))
    assert found is not None
    return found[1]


def stop(here: Engine, number: str, *superlinks: str) -> None:
    """Stop the cloud's run, and see that nothing of it is left anywhere."""
    here.flwr("stop", number, "cloud")
    wait_until(lambda: not at_work(here))
    for superlink in superlinks or ("cloud", "east", "west"):
        assert "running" not in here.status(superlink)


def at_work(here: Engine) -> list[str]:
    """Return the processes that run apps."""
    apps = ("flwr-clientapp", "flwr-serverapp", "flwr run")
    return [c for c in here.processes().values() if any(app in c for app in apps)]


def kill(here: Engine, program: str, name: str) -> None:
    """Kill a node's SuperNode, or the ClientApp that it runs; return when that has ended."""
    nodes = {pid: c for pid, c in here.processes().items() if "flower-supernode" in c}
    (supernode,) = [pid for pid, command in nodes.items() if f'name="{name}"' in command]
    apps = [pid for pid, command in here.processes().items() if "flwr-clientapp" in command]
    own_apps = [pid for pid in apps if supernode in ancestors(pid)]
    assert own_apps, f"{name} runs no ClientApp"
    os.kill(supernode if program == "flower-supernode" else own_apps[0], signal.SIGKILL)
    wait_gone(own_apps)  # a ClientApp trains on for some seconds without its SuperNode
