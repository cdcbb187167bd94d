"""Training in float32, in plain PyTorch loops: the baselines of `benchmarks.accuracy.baselines`.

hierfl provides the samples, their partition, the initial model and the learning rate of each round.
Every method computes as many gradients of samples as the topology's devices do together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import torch
from torch import nn

from hierfl.algorithms.ef_lion import DRIFT_CORRECTION_DAMPING, EFLion
from hierfl.config import Config
from hierfl.learning.training.evaluation import evaluate_model
from hierfl.learning.training.node_data import (
    NodeData,
    partition_node_data,
    prepare_samples,
    require_facts,
)
from hierfl.learning.training.setup import build_flat_model
from hierfl.learning.training.tasks import make_task
from hierfl.planning.plan import make_lr_schedule


class PlainProblem:
    """The model and the data of a topology without regions, for classes or next tokens.

    Attributes:
        data: the samples.
        weights: the model's parameters, float32[d].
        gradient: their gradient, float32[d].
        clusters: for each edge, the positions of each device's samples.
        shares: each edge's share of all samples.
    """

    def __init__(self, config: Config, data: NodeData) -> None:
        # Runs share the loaded data, but the task holds the seed of the initial weights.
        data = replace(data, task=make_task(config))
        facts = require_facts(data)
        self.config = config
        self.model = build_flat_model(config, data.task, facts)
        self.weights = torch.from_numpy(self.model.weights)
        self.gradient = torch.from_numpy(self.model.gradient)
        self.data = data
        self._train = prepare_samples(config, data, data.require_train_samples(), facts)
        self._generator = torch.Generator().manual_seed(config.seed)
        positions = partition_node_data(config, data)
        self.clusters = [
            [torch.from_numpy(positions[device]) for device in devices]
            for devices in config.tree.clusters.values()
        ]
        self.shares = [sum(map(len, cluster)) / len(self._train) for cluster in self.clusters]

    def iter_rates(self) -> Iterator[float]:
        """Yield the learning rate of each round."""
        schedule = make_lr_schedule(self.config)
        for round_ in range(1, self.config.algorithm.rounds + 1):
            yield float(schedule.compute_rate(round_))

    def compute_gradient(self, devices: Sequence[torch.Tensor]) -> torch.Tensor:
        """Return `gradient`: the mean over a minibatch of each device, weighted by its samples."""
        size = self.config.algorithm.batch_size
        assert isinstance(size, int), "these loops have one batch size for all devices"
        drawn = [
            own[torch.randint(len(own), (size,), generator=self._generator)] for own in devices
        ]
        batch = self._train.get_batch(torch.cat(drawn))
        if self.config.task == "next-token":
            tokens = (batch if isinstance(batch, torch.Tensor) else batch[0]).long()
            batch = (tokens[:, :-1], tokens[:, 1:])
        inputs, targets = batch
        outputs = self.model.module(inputs).flatten(0, -2)
        losses = nn.functional.cross_entropy(outputs, targets.flatten(), reduction="none")
        counts = torch.tensor([float(len(own)) for own in devices])
        self.gradient.zero_()
        torch.autograd.backward(losses.view(len(devices), -1).mean(1) @ (counts / counts.sum()))
        return self.gradient

    def measure_accuracy(self, other: NodeData) -> float:
        """Return the accuracy, 0 to 1, on `other.test`, which is scaled like the training set."""
        assert other.test is not None
        samples = prepare_samples(self.config, self.data, other.test, require_facts(self.data))
        return evaluate_model(self.data.task, self.model, samples, 256)["accuracy"]


def train_pooled_adamw(problem: PlainProblem) -> None:
    """Train on one machine that has all samples, with PyTorch's AdamW and its defaults."""
    optimizer = torch.optim.AdamW(problem.model.module.parameters())
    pooled = torch.cat([own for cluster in problem.clusters for own in cluster])
    devices = len(problem.config.tree.devices)
    for lr in problem.iter_rates():
        optimizer.param_groups[0]["lr"] = lr
        for _ in range(problem.config.algorithm.edge_steps):
            problem.compute_gradient([pooled] * devices)
            optimizer.step()


def train_tree_sgd(problem: PlainProblem) -> None:
    """Train as `hier-sgd` does: each edge takes steps of SGD with momentum."""
    momenta = torch.zeros(len(problem.clusters), len(problem.weights))
    beta = problem.config.algorithm.momentum

    def compute_step(edge: int, gradient: torch.Tensor) -> torch.Tensor:
        return momenta[edge].lerp_(gradient, 1 - beta)

    for lr in problem.iter_rates():
        _run_round(problem, lr, compute_step)


def train_tree_lion(problem: PlainProblem) -> None:
    """Train with the edge step and the drift correction of `ef-lion`, but compress nothing."""
    steps = problem.config.algorithm.edge_steps
    momenta, corrections, means = torch.zeros(3, len(problem.clusters), len(problem.weights))

    def compute_step(edge: int, gradient: torch.Tensor) -> torch.Tensor:
        means[edge].add_(gradient, alpha=1 / steps)
        gradient += corrections[edge]
        direction: torch.Tensor = momenta[edge].lerp(gradient, 1 - float(EFLion.beta_1)).sign_()
        momenta[edge].lerp_(gradient, 1 - float(EFLion.beta_2))
        return direction

    for lr in problem.iter_rates():
        drifts = torch.tensor(problem.shares) @ means - means
        corrections.copy_(drifts / (1 + float(DRIFT_CORRECTION_DAMPING) * steps * lr))
        means.zero_()
        _run_round(problem, lr, compute_step)


def _run_round(
    problem: PlainProblem, lr: float, compute_step: Callable[[int, torch.Tensor], torch.Tensor]
) -> None:
    """Let each edge take its steps from the same weights, and average the results."""
    base = problem.weights.clone()
    mean = torch.zeros_like(base)
    for edge, cluster in enumerate(problem.clusters):
        problem.weights.copy_(base)
        for _ in range(problem.config.algorithm.edge_steps):
            problem.weights.sub_(compute_step(edge, problem.compute_gradient(cluster)), alpha=lr)
        mean.add_(problem.weights, alpha=problem.shares[edge])
    problem.weights.copy_(mean)
