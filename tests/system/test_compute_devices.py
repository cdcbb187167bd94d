"""The same federation on each kind of processor that this machine has: CPU, CUDA, Apple's GPU."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.support.nodes.harness import hierfl, summary
from tests.support.nodes.killed_run import run_sabotaged
from tests.support.samples.device_tables import arguments

pytestmark = [pytest.mark.system, pytest.mark.slow]

SETS = [
    "data.dataset=digits",
    "algorithm.edge_steps=4",
    "algorithm.rounds=20",
    "edges=[{name: east, devices: 2}, {name: west, devices: 2}]",
]


@pytest.fixture(params=["cpu", "cuda", "mps"])
def processor(request: pytest.FixtureRequest) -> str:
    name = str(request.param)
    if name == "cuda" and not torch.cuda.is_available():
        pytest.skip("this machine has no GPU for CUDA")
    if name == "mps" and not torch.backends.mps.is_available():
        pytest.skip("this machine has no GPU of Apple's")
    return name


@pytest.mark.parametrize(
    ("algorithm", "model"),
    [
        ("hier-signsgd", "cnn"),
        ("hier-signsgd", "tests.support.samples.recurrent:build"),
        ("ef-muon", "mlp"),
        ("hier-sgd", "mlp"),
    ],
)
def test_devices_share_a_compute_device_and_learn_the_same_after_a_kill(
    processor: str, algorithm: str, model: str, tmp_path: Path
) -> None:
    """The hash is the same as in one process: gradients have the same bits each time."""
    chosen = [*SETS, f"device={processor}", f"algorithm.name={algorithm}", f"model={model}"]
    memory, out = tmp_path / "memory", tmp_path / "out"
    done = hierfl("run", *arguments([*chosen, "runtime=memory"]), "--out", str(memory))
    assert done.returncode == 0, done.stderr
    assert summary(memory)["accuracy"] > 0.4  # 0.1 without learning

    moment = ["east-0", "hierfl.clients.device:TrainingDevice._compute_ballot@23:after", "east-0"]
    run_sabotaged(out, moment, [*chosen, "restart=always"])
    assert summary(out)["faults"]["restarts"] == 1
    assert summary(out)["model_sha256"] == summary(memory)["model_sha256"]
