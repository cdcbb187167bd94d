"""The runs of `cifar10.py`: the ResNet of examples/cifar10, trained in several ways.

Each way reads the same files and returns the final weights, which plain PyTorch then scores.
"""

from __future__ import annotations

import copy
import importlib
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file
from torch.utils.data import TensorDataset

from tests.support.nodes.harness import ROOT, hierfl, summary

EXAMPLE = ROOT / "examples/cifar10"
sys.path.append(str(EXAMPLE / "app"))
model, task = map(importlib.import_module, ("cifar.model", "cifar.task"))
# Other examples import their own make_data.py, and the tests load them in the same process.
make_data = importlib.import_module("examples.cifar10.make_data")

EDGES, DEVICES = 2, 8
STEPS, BATCH_SIZE = 15, 32
"""A device's gradients in a round, and the pictures in each."""

TIMEOUT_S = 24 * 3600


class TrainingJob(NamedTuple):
    """What a run needs: the folder of the devices' files, and its settings."""

    data: Path
    rounds: int
    lr: float
    seed: int
    width: int

    def make_run_config(self) -> dict[str, Any]:
        """Return the settings as keys of the example's pyproject.toml."""
        return {
            "data": str(self.data),
            "num-server-rounds": self.rounds,
            "learning-rate": self.lr,
            "seed": self.seed,
            "width": self.width,
            "local-steps": STEPS,
            "local-epochs": 0,
            "batch-size": BATCH_SIZE,
            "weight-decay": 0.0,
            "device": "cpu",
        }


class TrainedModel(NamedTuple):
    """A run's final `state_dict`, and the payload of each tier and direction in bytes."""

    weights: dict[str, torch.Tensor]
    payloads: dict[str, int]


def train_pooled(job: TrainingJob, folder: Path) -> TrainedModel:
    """Train with AdamW on all devices' pictures, in batches as large as theirs together."""
    parts = [task.load_partition(job.data, node, DEVICES).tensors for node in range(DEVICES)]
    samples = TensorDataset(*(torch.cat(tensors) for tensors in zip(*parts, strict=True)))
    config = job.make_run_config() | {"batch-size": DEVICES * BATCH_SIZE}
    torch.manual_seed(job.seed)
    net = model.build_resnet(job.width)
    optimizer = torch.optim.AdamW(net.parameters(), weight_decay=config["weight-decay"])
    for round_ in range(1, job.rounds + 1):
        optimizer.param_groups[0]["lr"] = task.compute_rate(config, round_)
        task.train_round(net, optimizer, samples, config, 0, round_)
    return TrainedModel(net.state_dict(), {})


def train_with_exact_means(job: TrainingJob, folder: Path) -> TrainedModel:
    """Train as the app does with `--vote`, but in plain PyTorch, with each edge's exact mean."""
    parts = [task.load_partition(job.data, node, DEVICES) for node in range(DEVICES)]
    size = DEVICES // EDGES
    clusters = [parts[first : first + size] for first in range(0, DEVICES, size)]
    shares = [sum(map(len, cluster)) / sum(map(len, parts)) for cluster in clusters]
    torch.manual_seed(job.seed)
    net = model.build_resnet(job.width)
    for round_ in range(1, job.rounds + 1):
        lr = task.compute_rate(job.make_run_config(), round_)
        states = [_train_cluster(copy.deepcopy(net), cluster, lr) for cluster in clusters]
        pairs = [*zip(shares, states, strict=True)]
        net.load_state_dict(
            {key: sum(share * state[key] for share, state in pairs) for key in states[0]}
        )
    return TrainedModel(net.state_dict(), {})


def _train_cluster(
    net: torch.nn.Module, cluster: Sequence[TensorDataset], lr: float
) -> dict[str, torch.Tensor]:
    optimizer = torch.optim.SGD(net.parameters(), lr, momentum=0.9)
    for _ in range(STEPS):
        optimizer.zero_grad()
        for samples in cluster:
            pictures, classes = samples[torch.randperm(len(samples))[:BATCH_SIZE]]
            loss = torch.nn.functional.cross_entropy(net(pictures), classes)
            torch.autograd.backward(loss / len(cluster))
        optimizer.step()
    return net.state_dict()


def train_topology(algorithm: str, job: TrainingJob, folder: Path) -> TrainedModel:
    """Train with `hierfl run`, whose nodes share one process."""
    topology = {
        "runtime": "memory",
        "seed": job.seed,
        "model": {"cifar.model:build_resnet": {"width": job.width}},
        "data": {
            "dataset": "cifar.task:load_partition",
            "root": str(job.data),
            "partition": {"kind": "own"},
        },
        "algorithm": {
            "name": algorithm,
            "lr": job.lr,
            "rounds": job.rounds,
            "edge_steps": STEPS,
            "batch_size": BATCH_SIZE,
        },
        "edges": [{"name": f"edge-{n}", "devices": DEVICES // EDGES} for n in range(EDGES)],
    }
    (folder / "topology.yaml").write_text(json.dumps(topology))
    (folder / "cifar").symlink_to(EXAMPLE / "app/cifar")
    payloads = _run_command(["run", "topology.yaml"], folder)
    return TrainedModel(load_file(folder / "run/model.safetensors"), payloads)


def train_app(
    flags: Sequence[str], job: TrainingJob, folder: Path, keys: dict[str, Any] | None = None
) -> TrainedModel:
    """Train with `hierfl flower run`, a process for each node; `keys` change the run config."""
    config = job.make_run_config() | {"evaluate-every": job.rounds, "model-file": "model.pt"}
    config |= keys or {}
    command = ["flower", "run", str(EXAMPLE / "app"), *flags]
    command += [f"--nodes={DEVICES}", f"--edges={EDGES}", "--edge-mode=relay"]
    command += [f"--run-config={key}={json.dumps(value)}" for key, value in config.items()]
    payloads = _run_command(command, folder)
    return TrainedModel(torch.load(folder / "model.pt"), payloads)


def _run_command(command: Sequence[str], folder: Path) -> dict[str, int]:
    done = hierfl(*command, "--out=run", cwd=folder, timeout=TIMEOUT_S)
    if done.returncode:
        raise SystemExit(done.stderr)
    return dict(summary(folder / "run")["bytes"])
