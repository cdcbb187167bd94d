"""A run that a release left in mid-round, under rules that are gone, goes on from its rounds."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil
import pytest
import yaml

from tests.released.history import Release, unpack_release
from tests.support.nodes.harness import ENVIRONMENT, hierfl, metrics, summary
from tests.support.waiting.events import LIMIT_S, wait_gone, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None), pytest.mark.timeout(6 * LIMIT_S)]

ROUNDS = 6

NETWORK = """
import os, pathlib, threading, torch
from torch import nn

steps_after_saving = []

class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(3, 8), nn.ReLU())
        self.head = nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 2))

    def forward(self, inputs):
        use = "trained" if self.training and torch.is_grad_enabled() else "evaluated"
        with open(f"{os.environ['PHASE']}.{use}", "a") as file:
            file.write("".join(f"{round(1000 * row)} " for row in inputs[:, 0].tolist()))
        if use == "trained" and os.environ["PHASE"] == "before":
            stall_after_two_rounds()
        return self.head(self.body(inputs))

def stall_after_two_rounds():
    metrics = pathlib.Path("run/metrics.jsonl")
    if metrics.exists() and metrics.read_text().count("\\n") >= 2:
        steps_after_saving.append(1)
    if len(steps_after_saving) == 3:
        pathlib.Path("stalled").touch()
        threading.Event().wait()

def build(shape, classes):
    return Network()
"""
"""A model that notes the numbers of the rows that it gets, and stops the first run in a round."""

CASES = {
    # ReLU gives gradients of exactly zero, for which these devices voted +.
    "zeros": ("fbc867d", {"algorithm": {"name": "hier-signsgd"}}),
    "sparse": ("fbc867d", {"algorithm": {"name": "sparse-signsgd"}}),
    "decay-personal-balance": (
        "373fd89",
        {"algorithm": {"weight_decay": 0.1}, "personal": ["head.*"], "loss": {"balance": True}},
    ),
    "regions": (
        "01ac878",
        {
            "algorithm": {"name": "ef-lion"},
            "edges": [
                {
                    "name": "north",
                    "rounds": 2,
                    "edges": [
                        {"name": "east", "devices": ["a"]},
                        {"name": "west", "devices": ["b"]},
                    ],
                }
            ],
        },
    ),
}
"""The commit that begins a run, and the keys that bring out its own rules."""


def write_project(keys: dict) -> None:
    for index, name in enumerate("ab"):
        Path(name).mkdir()
        values = np.random.default_rng(index).normal(size=(80, 2))
        numbers = (1 + 100 * index + np.arange(80)) / 1000
        rows = [
            f"{n},{x:.3f},{y:.3f},{int(x > 0.5)}\n"
            for n, (x, y) in zip(numbers, values, strict=True)
        ]
        Path(name, "rows.csv").write_text("number,x,y,label\n" + "".join(rows))
    Path("network.py").write_text(NETWORK)
    topology = {
        "model": "network:build",
        "data": {
            "root": "{name}",
            "dataset": {"csv": {"target": "label"}},
            "partition": {"kind": "own"},
            "standardize": "none",
            "validation": 0.25,
        },
        "edges": [{"name": "east", "devices": ["a", "b"]}],
    } | keys
    topology["algorithm"] = {"rounds": ROUNDS, "edge_steps": 6, "batch_size": 16} | keys[
        "algorithm"
    ]
    Path("tree.yaml").write_text(yaml.safe_dump(topology))


def kill_run_in_mid_round(release: Release) -> None:
    command = [release.python, "-m", "hierfl", "run", "tree.yaml", "--out", "run"]
    with psutil.Popen(command, env=ENVIRONMENT | {"PYTHONPATH": "", "PHASE": "before"}) as launcher:
        try:
            wait_until(lambda: Path("stalled").exists() or launcher.poll() is not None)
            assert launcher.poll() is None
        finally:
            with suppress(psutil.NoSuchProcess):
                processes = [launcher, *launcher.children(recursive=True)]
                for process in processes:
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
    wait_gone([process.pid for process in processes])


def read_row_numbers(file: str) -> set[int]:
    """Return the rows that the model has noted, without the zeros of its trial passes."""
    return {int(word) for word in Path(file).read_text().split()} & {*range(1, 181)}


@pytest.mark.parametrize("case", CASES)
def test_the_run_goes_on_with_its_rounds_and_its_split(
    case: str,
    tmp_path: Path,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    commit, keys = CASES[case]
    monkeypatch.chdir(tmp_path)
    write_project(keys)
    kill_run_in_mid_round(unpack_release(commit, tmp_path_factory))
    run = Path("run")
    saved = metrics(run)[:2]
    stored_config = (run / "config.yaml").read_bytes()
    held_out = read_row_numbers("before.evaluated") - read_row_numbers("before.trained")
    assert len(held_out) >= 40

    done = hierfl("run", "--resume", "--out", "run", timeout=3 * LIMIT_S, PHASE="after")
    printed = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == 0, printed
    assert printed.count("goes on under the rules of hierfl") == 1, printed
    assert metrics(run)[:2] == saved
    assert [line["round"] for line in metrics(run)] == [*range(1, ROUNDS + 1)]
    assert not summary(run)["faults"]["lost"]
    assert (run / "config.yaml").read_bytes() == stored_config
    assert len(held_out - read_row_numbers("after.trained")) >= 40
    assert len(held_out & read_row_numbers("after.evaluated")) >= 40
    assert "held-out samples were" not in printed
