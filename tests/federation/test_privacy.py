"""Noised gradients in a federation: the noise survives its device, and what is spent is said."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
from torch import nn

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.learning.data.samples import TensorSamples
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.private_trainer import GaussianMechanism, PrivateTrainer
from hierfl.learning.training.tasks import make_task
from hierfl.planning.plan import resolve_config
from hierfl.planning.privacy import PrivacyAccountant
from tests.federation.crashing_nodes import NAMES, SETS, run
from tests.federation.toy import ToyModel

PRIVATE = ["privacy.epsilon=8", "privacy.delta=1e-5", "privacy.noise_multiplier=1.5"]
BUDGET = 9


def linear() -> FlatModel:
    """Return a model with the first base of `run`, so that devices are not sent it."""
    flat = FlatModel(nn.Linear(4, 3))
    flat.weights[:] = ToyModel(flat.layout).weights
    return flat


class Trainers:
    """A device's first process has a secret that is known here, all later ones draw their own."""

    def __init__(self, sharing: int) -> None:
        self._started: set[str] = set()
        self._mechanism = GaussianMechanism(0.3, 1.0, 1.5, BUDGET, sharing)

    def __call__(self, name: str) -> PrivateTrainer:
        values = torch.Generator().manual_seed(len(name))
        samples = TensorSamples(
            (torch.randn(20, 4, generator=values), torch.randint(3, (20,), generator=values))
        )
        task = make_task(load_config(None, SETS))
        trainer = PrivateTrainer(task, linear(), samples, self._mechanism)
        if name not in self._started:
            self._started.add(name)
            trainer.restore_state(name.encode().ljust(32, b"\0") + bytes(8))
        return trainer


THREE = ["edges.0.devices=3", "edges.1.devices=3", "privacy.kind=secure-sum"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("sets", "sharing"),
    [
        ([], 0),
        (["algorithm.name=distributed-lion-mean"], 0),
        ([*THREE, "algorithm.name=distributed-lion", "privacy.noise=own"], 0),
        (THREE, 3),
    ],
)
def test_a_device_that_is_restarted_has_the_noise_that_it_had(
    sets: list[str], sharing: int
) -> None:
    sets, layout = [*PRIVATE, *sets], linear().layout
    hashes, restarts = set(), 0
    # Its secret is kept with its first base, which is its first message.
    for crashes in (
        {},
        {name: {2: "before", 5: "after"} for name in NAMES if "-" in name},
        {name: {3: "after"} for name in NAMES} | {"east-0": {2: "after", 4: "before", 9: "after"}},
    ):
        with TemporaryDirectory() as folder:
            found, count = run(crashes, False, sets, Path(folder), Trainers(sharing), layout)
        hashes.add(found)
        restarts += count
    assert restarts > 6
    assert len(hashes) == 1


@pytest.mark.medium
def test_spent_epsilon_is_in_every_metrics_line_and_in_the_summary(tmp_path: Path) -> None:
    pytest.importorskip("sklearn")
    pytest.importorskip("dp_accounting")
    sets = [
        "model=mlp",
        "data.dataset=digits",
        "runtime=memory",
        "privacy.sample_rate=0.02",
        "privacy.epsilon=3",
        "privacy.delta=1e-5",
        "algorithm.rounds=2",
        "algorithm.edge_steps=2",
    ]
    config = resolve_config(load_config(None, sets))
    run_in_memory(config, tmp_path, View())
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    spent = PrivacyAccountant(config)
    assert [line["epsilon"] for line in lines] == [
        spent.compute_epsilon_after(1),
        spent.compute_epsilon_after(2),
    ]
    assert 0 < lines[0]["epsilon"] < lines[1]["epsilon"] <= 3
    assert all("train_loss" not in line for line in lines)
    assert config.privacy is not None
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["privacy"] == {
        "epsilon": lines[1]["epsilon"],
        "total_epsilon": lines[1]["epsilon"],
        "delta": 1e-5,
        "noise_multiplier": config.privacy.noise_multiplier,
    }
