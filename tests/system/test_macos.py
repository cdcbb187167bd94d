"""Commands on a system that lacks what macOS lacks; see macos/sitecustomize.py.

`make test-macos` starts the commands of other system tests in this way, too.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from hierfl.process.ports import PortReservations
from tests.support.flower.superlink import EXAMPLE
from tests.support.nodes.harness import (
    DIGITS,
    ENVIRONMENT,
    LIKE_MACOS,
    TINY,
    command,
    hierfl,
    started,
    summary,
)
from tests.support.waiting.events import LIMIT_S

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

SMALL_TREE = "edges=[{name: east, devices: 2}]"
"""There is no fork server on macOS, so each node imports its packages."""


def on_macos(folder: Path, *program: str) -> str:
    """Run a program to its end; return what it prints."""
    done = subprocess.run(
        program,
        cwd=folder,
        env=ENVIRONMENT | {"PYTHONPATH": LIKE_MACOS},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.slow
def test_nodes_started_by_hand_run_on_macos(tmp_path: Path) -> None:
    """The edge needs two devices, and one of them joins."""
    file = tmp_path / "tree.yaml"
    with PortReservations() as ports, ExitStack() as running:
        cloud, edge = (ports.reserve_port(key, "127.0.0.1:0") for key in ("cloud", "edge"))
        garden = {"name": "garden", "address": edge, "devices": 3, "least": 2}
        file.write_text(yaml.dump({"cloud": {"address": cloud}, "edges": [garden]}))
        sets = [*TINY, "--set", "algorithm.rounds=2"]
        nodes = [
            running.enter_context(started(*node, *sets, cwd=tmp_path, PYTHONPATH=LIKE_MACOS))
            for node in (
                ["cloud", str(file), "--out", "run"],
                ["edge", str(file), "--name", "garden"],
                ["device", str(file), "--name", "garden-0"],
                ["join", edge, "--name", "late"],
            )
        ]
        for node in nodes:
            _, errors = node.communicate(timeout=3 * LIMIT_S)
            assert node.returncode == 0, errors
    assert summary(tmp_path / "run")["rounds"] == 2


@pytest.mark.slow
def test_the_doctor_runs_on_macos(tmp_path: Path) -> None:
    (tmp_path / "tree.yaml").write_text("edges: [{name: east, devices: 2}]\n")
    doctor = ["doctor", "tree.yaml", *TINY, "--name", "east-0"]
    done = hierfl(*doctor, cwd=tmp_path, PYTHONPATH=LIKE_MACOS)
    assert "memory of east-0" in done.stdout and "Traceback" not in done.stderr


@pytest.mark.slow
def test_processes_and_one_process_end_with_the_same_model(tmp_path: Path) -> None:
    sets = [*DIGITS, "--set", SMALL_TREE, "--set", "model=mlp", "--set", "algorithm.rounds=2"]
    for runtime in ("process", "memory"):
        on_macos(tmp_path, *command("run", *sets, "--set", f"runtime={runtime}", "--out", runtime))
    hashes = {summary(tmp_path / name)["model_sha256"] for name in ("process", "memory")}
    assert len(hashes) == 1


@pytest.mark.slow
def test_a_flower_app_runs_on_macos(tmp_path: Path) -> None:
    config = ["--run-config", "num-server-rounds=1"]
    assert "results: " in on_macos(
        tmp_path, *command("flower", "run", str(EXAMPLE), "--nodes", "2", *config)
    )


@pytest.mark.slow
def test_experiments_run_on_macos(tmp_path: Path) -> None:
    sets = [*TINY, "--set", SMALL_TREE, "--set", "algorithm.rounds=1"]
    given = ["--algorithms", "ef-lion", "--seeds", "1,2", "--splits", "iid", "--jobs", "2"]
    on_macos(tmp_path, *command("compare", *given, *sets, "--out", "results"))
    assert len([*tmp_path.glob("results/*/summary.json")]) == 2


@pytest.mark.slow
def test_a_script_without_a_guard(tmp_path: Path) -> None:
    """Python's own way to start processes there would run the script again in each."""
    sets = "'data.dataset=tests.support.samples.tiny:load', 'model=mlp', 'algorithm.rounds=1'"
    sets += ", 'edges=[{name: east, devices: 1}]'"
    script = tmp_path / "script.py"
    script.write_text(
        f"import hierfl\nfrom hierfl import load_config\nprint('begin')\n"
        f"run = hierfl.run(load_config(None, [{sets}]), runtime='process', out='run')\n"
        "print(run.summary['model_sha256'])\n"
    )
    assert on_macos(tmp_path, sys.executable, str(script)).count("begin") == 1
