"""An evaluation that takes longer than a round holds up no other round, and survives a crash."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.support.nodes.harness import TINY, hierfl, metrics, nodes, started, summary
from tests.support.waiting.events import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow]

ROUNDS = 6
SETS = [*TINY, "--set", f"algorithm.rounds={ROUNDS}"]


def test_all_rounds_pass_while_the_first_is_evaluated_and_the_cloud_is_killed(
    tmp_path: Path,
) -> None:
    out, go = tmp_path / "run", tmp_path / "go"
    sets = [*SETS, "--set", "task=tests.support.samples.patient_task:Patient"]

    def last_round() -> bool:
        return any((out / "checkpoints").glob(f"*/cloud.{ROUNDS + 1}.state"))

    with started("run", *sets, "--set=restart=never", "--out", str(out), EVALUATE=str(go)) as run:
        wait_until(last_round)
        assert not metrics(out)
        cloud = next(pid for pid, text in nodes(out).items() if "--name cloud " in f"{text} ")
        os.kill(cloud, signal.SIGKILL)
        run.communicate(timeout=90)
    go.touch()
    again = hierfl("run", "--resume", "--out", str(out), EVALUATE=str(go))
    assert again.returncode == 0, again.stderr

    plain = tmp_path / "plain"
    assert hierfl("run", *SETS, "--out", str(plain)).returncode == 0
    metric_values = [
        [(line["round"], line["accuracy"], line["loss"]) for line in metrics(folder)]
        for folder in (out, plain)
    ]
    assert metric_values[0] == metric_values[1] and len(metric_values[0]) == ROUNDS
    assert summary(out)["model_sha256"] == summary(plain)["model_sha256"]
    assert len([*(out / "checkpoints").glob("*/cloud.*.state")]) == 1  # for more rounds
