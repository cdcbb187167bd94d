"""Late ballots with real processes."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.support.nodes.harness import TINY, hierfl, nodes, started, summary
from tests.support.samples.slow_device import SLEEPING_TASK, TOPOLOGY
from tests.support.waiting.events import LIMIT_S, line_with

pytestmark = [pytest.mark.system, pytest.mark.medium]


def kill_node(out: Path, name: str) -> None:
    words = " cloud " if name == "cloud" else f"--name {name} "
    (pid,) = (pid for pid, command in nodes(out).items() if words in f"{command} ")
    os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize(
    "killed",
    ["slow", *(pytest.param(name, marks=pytest.mark.slow) for name in ("fast-1", "cloud", "east"))],
)
def test_a_run_survives_a_kill_and_is_replayed(tmp_path: Path, killed: str) -> None:
    (tmp_path / "sleeping.py").write_text(SLEEPING_TASK)
    (tmp_path / "tree.yaml").write_text(TOPOLOGY)
    out = tmp_path / "run"
    arguments = ["run", "tree.yaml", *TINY, "--out", str(out)]
    with started(*arguments, cwd=tmp_path, HIERFL_TEST_SLEEPS="1") as run:
        line_with(run, "round  2/")
        kill_node(out, killed)
        _, errors = run.communicate(timeout=LIMIT_S)
    assert run.returncode == 0, errors
    shares = summary(out)["device_shares"]
    assert 0 < shares["slow"]["ballots"] < shares["fast-2"]["ballots"]
    replay = hierfl("replay", str(out), cwd=tmp_path)
    assert "the same bits as in the run" in replay.stdout, replay.stdout + replay.stderr
