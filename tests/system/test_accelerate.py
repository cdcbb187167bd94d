"""`hierfl flower run`: unchanged Flower apps on the link."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.flower_apps import OLDER, PROBE, STUCK, write_app
from tests.support.apps.stock_apps import APPS
from tests.support.flower.superlink import EXAMPLE, flower, tool
from tests.support.nodes.harness import ENVIRONMENT, LIKE_MACOS, hierfl, started
from tests.support.waiting.events import LIMIT_S, line_with, wait_gone, wait_until

pytestmark = pytest.mark.system

FLOWER_S = 500
"""Seconds that three rounds may take on Flower's own runtime."""


def run_app(app: Path, nodes: int, tmp_path: Path, *sets: str) -> tuple[Any, str]:
    """Run an app to its end; return its results, and what was printed."""
    results = tmp_path / "results.json"
    config = " ".join([f'results="{results}"', *sets])
    done = hierfl(
        "flower", "run", str(app), "--nodes", str(nodes), "--run-config", config, cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    return json.loads(results.read_text()), done.stdout


@pytest.mark.slow
def test_nodes_get_the_same_context_as_under_flower(tmp_path: Path) -> None:
    app = write_app(tmp_path / "app", PROBE, requires="torch>=2")
    first, second = run_app(app, 3, tmp_path, "step.size=0.25")[0]
    for calls, replies in ((1, first), (2, second)):
        assert [reply["calls"] for reply in replies] == [calls] * 3
        assert [json.loads(reply["node_config"]) for reply in replies] == [
            {"partition-id": partition, "num-partitions": 3} for partition in range(3)
        ]
    told = {"results": str(tmp_path / "results.json"), "step.size": 0.25}
    assert all(json.loads(reply["run_config"]) == told for reply in first)
    assert [reply["pids"] for reply in first] == [reply["pids"] for reply in second]
    pids = {pid for reply in first for pid in reply["pids"]}
    assert len(pids) == 3 + 1  # the nodes, and the process that they were forked from
    wait_gone([reply["pids"][0] for reply in first], limit=0)
    wait_gone([*pids])  # the kernel ends that process after the first fork server has died
    draws = [draw for replies in (first, second) for reply in replies for draw in reply["draws"]]
    assert len({*draws}) == len(draws)  # no node repeats another's random numbers
    (log,) = tmp_path.glob("runs/*/logs/node-0.log")
    lines = [line for line in log.read_text().splitlines() if "it was asked" in line]
    assert [line.partition(" asked")[2] for line in lines] == ["", " a lot"] * 2
    own = (tmp_path / "own.log").read_text().splitlines()
    assert own.count("done") == 2  # by the logger's own handler, and by the root's handler
    assert not any("connected to" in line for line in own)  # hierfl's own lines are elsewhere


@pytest.mark.slow
def test_an_app_of_the_older_kind_runs(tmp_path: Path) -> None:
    sums, printed = run_app(write_app(tmp_path / "app", OLDER), 3, tmp_path)
    # The mean of 0, 1 and 2 is added to 4 weights.
    assert sums == pytest.approx({"0": 0.0, "1": 4.0, "2": 8.0, "3": 12.0})
    assert "18 messages answered by 18 in " in printed  # 3 rounds, fit and evaluate
    assert re.search(r"\(\d[\d,]*\.\d messages/s\)\ndown +\d.* kB\nup +\d.* kB\n", printed)


@pytest.mark.medium
@pytest.mark.parametrize("older", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_strategy_waits_for_no_more_nodes_than_there_are(older: bool, tmp_path: Path) -> None:
    """Flower's FedAvg wants two."""
    app = write_app(tmp_path / "app", OLDER) if older else APPS / "numpy"
    _, printed = run_app(app, 1, tmp_path)
    assert "are reduced to 1, the number of nodes" in printed


@contextmanager
def stuck(tmp_path: Path, *options: str) -> Iterator[tuple[subprocess.Popen[str], list[int]]]:
    """Start an app whose nodes do not answer; yield the launcher and all that it has started."""
    app = write_app(tmp_path / "app", STUCK)
    with started("flower", "run", str(app), "--nodes", "2", *options, cwd=tmp_path) as launcher:
        line_with(launcher, "asking")
        below = descendants(launcher.pid)
        # The ServerApp and two nodes; on Linux also the warm process, and its fork for the app.
        assert len(below) == (3 if ENVIRONMENT["PYTHONPATH"] == LIKE_MACOS else 5)
        yield launcher, below


def descendants(pid: int) -> list[int]:
    """Return the processes under a process."""
    text = "".join(file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/children"))
    children = [int(word) for word in text.split()]
    return children + [under for child in children for under in descendants(child)]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
def test_a_signal_ends_it_all(number: signal.Signals, tmp_path: Path) -> None:
    with stuck(tmp_path) as (launcher, below):
        launcher.send_signal(number)
        _, said = launcher.communicate(timeout=LIMIT_S)
        assert launcher.returncode == 130
        assert "Traceback" not in said
        wait_gone(below, limit=0)


@pytest.mark.slow
def test_a_killed_launcher_leaves_nobody_behind(tmp_path: Path) -> None:
    with stuck(tmp_path) as (launcher, below):
        launcher.kill()
        wait_gone(below)
        _, said = launcher.communicate(timeout=LIMIT_S)
        assert "Traceback" not in said


@pytest.mark.slow
def test_a_dead_node_ends_the_run_and_is_named(tmp_path: Path) -> None:
    with stuck(tmp_path, "--set=restart=never") as (launcher, below):
        commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in below}
        (victim,) = [pid for pid, command in commands.items() if b"node-1" in command]
        (log,) = tmp_path.glob("runs/*/logs/node-1.log")
        wait_until(lambda: "connected to" in log.read_text())
        os.kill(victim, signal.SIGKILL)
        _, said = launcher.communicate(timeout=LIMIT_S)
        assert launcher.returncode == 1
        assert "device node-1 ended with signal SIGKILL" in said
        assert "connected to" in said and "Traceback" not in said  # the end of its log
        wait_gone(below, limit=0)


IDS = "for node in grid.get_node_ids()])"
"""The last line of `STUCK`: what follows it fails at the cloud alone, which is then named."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        (IDS, f"{IDS}\n\nserver = 3", ["serverapp", "parts:server", "int"]),
        ("client, ", "klient, ", ["node-", "exit code 2", "clientapp", "klient"]),
    ],
    ids=["serverapp", "clientapp"],
)
def test_a_part_that_cannot_be_loaded(
    before: str, after: str, words: list[str], tmp_path: Path
) -> None:
    parts = STUCK.replace(before, after, 1).replace("@client.query()", "")
    app = write_app(tmp_path / "app", parts)
    done = hierfl("flower", "run", str(app), "--nodes", "2", cwd=tmp_path)
    assert done.returncode == 2, done.stderr
    for word in words:
        assert word in done.stderr
    assert "Traceback" not in done.stderr and len(done.stderr.splitlines()) < 20


@pytest.mark.medium
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([".", "--nodes", "2"], ["pyproject.toml", "flwr run"]),
        ([str(EXAMPLE), "--nodes", "0"], ["--nodes", "0"]),
        ([str(EXAMPLE), "--nodes", "2", "--run-config", "local-epoch=2"], ["local-epochs"]),
    ],
    ids=["folder", "nodes", "run-config"],
)
def test_wrong_arguments(arguments: list[str], words: list[str], tmp_path: Path) -> None:
    done = hierfl("flower", "run", *arguments, cwd=tmp_path)
    assert done.returncode == 2, done.stderr
    for word in words:
        assert word in done.stderr
    assert "Traceback" not in done.stderr and len(done.stderr.splitlines()) < 20
    assert not list(tmp_path.iterdir())


# -- the same app on Flower's own runtime ---------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(FLOWER_S + 2 * LIMIT_S)
@pytest.mark.parametrize(
    "app", [EXAMPLE, EXAMPLE.with_name("onebit-app")], ids=lambda app: app.name
)
def test_the_metrics_are_those_of_flowers_own_runtime(app: Path, tmp_path: Path) -> None:
    """The tolerance is for sums: Flower adds models in the order of arrival, the link in the order
    of the nodes, and floats added in another order may differ in the last bits. With one bit,
    both learn, but the first models are rounded at random, by ids that Flower draws for nodes."""
    ours, _ = run_app(app, 2, tmp_path, "num-server-rounds=3")
    results = tmp_path / "theirs.json"
    with flower(tmp_path, nodes=2, is_hurried=True) as environment:
        config = f'results="{results}" num-server-rounds=3'
        command = [tool("flwr"), "run", str(app), "here", "--stream", "--run-config", config]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=FLOWER_S
        )
    assert done.returncode == 0 and results.exists(), done.stdout + done.stderr
    theirs = json.loads(results.read_text())
    assert ours.keys() == theirs.keys() == {"train", "evaluate"}
    for phase in theirs:
        assert ours[phase].keys() == theirs[phase].keys() == {"1", "2", "3"}
        for number, metrics in theirs[phase].items():
            if app == EXAMPLE:
                assert ours[phase][number] == pytest.approx(metrics, rel=1e-5)
    assert min(result["evaluate"]["3"]["eval_acc"] for result in (ours, theirs)) > 0.75
