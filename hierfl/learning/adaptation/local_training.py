"""Trains a model on one set of samples, without a federation: AdamW with a cosine schedule.

The update is computed here on the flat vectors,
because the first optimizer of `torch.optim` imports PyTorch's compiler, which small devices have no
memory for.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass

import numpy as np
import torch

from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.trainer import DeviceTrainer

BETAS = (0.9, 0.99)
WEIGHT_DECAY = 0.01
WARMUP_STEPS = 5

LEARNING_RATES = (1e-2, 3e-3, 1e-3, 3e-4, 1e-4, 3e-5)
TRIAL_STEPS = 20
"""Each learning rate is tried for this many steps, until a smaller one does no better."""


@dataclass(frozen=True)
class ModelState:
    """A copy of a model's trained parameters and of its buffers."""

    weights: np.ndarray
    buffers: np.ndarray

    @classmethod
    def from_model(cls, model: FlatModel) -> ModelState:
        """Copy the state of a model."""
        return cls(model.weights.copy(), model.buffers())

    def load_into(self, model: FlatModel) -> None:
        """Give a model this state."""
        model.weights[:] = self.weights
        model.set_buffers(self.buffers)
        model.enter()


def train_locally(
    trainer: DeviceTrainer,
    steps: int,
    rng: np.random.Generator,
    on_step: Callable[[], None] = lambda: None,
) -> Iterator[int]:
    """Train the trainer's model in place, and pause whenever it is worth evaluating.

    Args:
        trainer: the samples, and a model without personal parameters.
        steps: the number of gradients, apart from those that choose the learning rate.
        rng: draws the minibatches.
        on_step: called after each of the `steps`.

    Yields:
        The number of steps so far: ..., a quarter, half and all of `steps`. Few samples are overfit
        early, so the pauses are dense at the start.
    """
    pauses = {steps >> halvings for halvings in range(8) if steps >> halvings >= 2} | {steps}
    peak = _choose_learning_rate(trainer, rng)
    rates = peak * (1 + np.cos(np.pi * np.arange(steps) / steps)) / 2
    for step, _ in enumerate(_run_adamw(trainer, rates, rng), 1):
        on_step()
        if step in pauses:
            yield step


def _choose_learning_rate(trainer: DeviceTrainer, rng: np.random.Generator) -> float:
    """Return the rate with the lowest training loss in a trial; leave the model unchanged."""
    start = ModelState.from_model(trainer.model)
    best_rate = LEARNING_RATES[-1]
    best_loss = math.inf
    for rate in LEARNING_RATES:
        # All trials get the same minibatches.
        losses = [*_run_adamw(trainer, np.full(TRIAL_STEPS, rate), deepcopy(rng))]
        start.load_into(trainer.model)
        # A minibatch without labels has the loss NaN at any rate.
        loss = sum(loss for loss in losses[TRIAL_STEPS // 2 :] if not math.isnan(loss))
        if loss < best_loss:
            best_rate = rate
            best_loss = loss
        elif math.isfinite(best_loss):
            break
    return best_rate


def _run_adamw(
    trainer: DeviceTrainer, rates: np.ndarray, rng: np.random.Generator
) -> Iterator[float]:
    """Take a step for each learning rate, and yield its loss; inf if it has no gradient."""
    model = trainer.model
    weights = torch.from_numpy(model.weights)
    mean = torch.zeros_like(weights)
    square = torch.zeros_like(weights)
    for step, full_rate in enumerate(rates.tolist(), 1):
        model.enter()
        loss = trainer.compute_gradient(rng)
        gradient = torch.as_tensor(model.gradient).as_subclass(torch.Tensor).cpu()
        if math.isfinite(gradient.norm()):  # one bad sample must not ruin the model
            rate = full_rate * min(1.0, step / WARMUP_STEPS)
            mean.lerp_(gradient, 1 - BETAS[0])
            square.mul_(BETAS[1]).addcmul_(gradient, gradient, value=1 - BETAS[1])
            scale = (square / (1 - BETAS[1] ** step)).sqrt_().add_(1e-8)
            weights.mul_(1 - rate * WEIGHT_DECAY)
            weights.addcdiv_(mean, scale, value=-rate / (1 - BETAS[0] ** step))
        else:
            loss = math.inf
        yield loss
