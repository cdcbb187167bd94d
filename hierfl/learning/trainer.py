"""Computes gradients on minibatches of a device's samples; with `faults`, wrong ones."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils import _pytree as pytree

from hierfl.config.sections import Evaluate
from hierfl.errors import CheckpointError, ConfigError, HierflError
from hierfl.learning.evaluation import (
    check_metrics,
    evaluation_size,
    figures_of,
    metric_sums,
)
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.models import ONE_TENSOR, dtype_hint, reason_of
from hierfl.learning.processor import keyed, moved
from hierfl.learning.samples import Batch, Samples, drawing, random_state
from hierfl.learning.tasks import Task
from hierfl.learning.user_code import guard, place_of
from hierfl.numerics.accelerator import clip_norm, move_beside
from hierfl.protocol.evaluated import Evaluated


@dataclass(frozen=True)
class Minibatch:
    """A minibatch.

    Attributes:
        before: the state of the generator that has chosen it.
        after: the state of the generator afterwards.
        seed: seeds the random numbers of the samples, the model and the loss.
        batch: the samples.
        resume_draws: sets the random generators to their states after the samples were read.
    """

    before: Mapping[str, Any]
    after: Mapping[str, Any]
    seed: int
    batch: Batch
    resume_draws: Callable[[], None]


class Trainer:
    """Computes gradients of a task's loss on minibatches of a device's samples.

    Attributes:
        task: defines the loss and the metrics.
        model: receives the gradients; the trainer does not change its weights.
        samples: the training samples, prepared for the model.
        test: the samples that the device holds out for evaluation; None: there are none.
        batch_size: the size of a minibatch, at most the number of samples.
        clip: the largest norm of a gradient; None: any.
        metrics_bytes: the size of an evaluation's result; 0 before `check_metrics`.
        without_batch_norm: what to do if a minibatch is too small for BatchNorm.
    """

    without_batch_norm = (
        "Use at least two samples per device and algorithm.batch_size 2, or a model without\n"
        "BatchNorm: GroupNorm and LayerNorm normalize each sample separately."
    )

    def __init__(
        self,
        task: Task,
        model: FlatModel,
        samples: Samples,
        batch_size: int,
        test: Samples | None = None,
    ) -> None:
        self.task = task
        self.model = model
        self.samples = samples
        self.test = test
        self.batch_size = min(batch_size, len(samples))
        self.clip: float | None = None
        self.metrics_bytes = 0
        self._prepared: Minibatch | None = None

    @property
    def examples(self) -> int:
        """The number of training samples."""
        return len(self.samples)

    def gradient(self, generator: np.random.Generator) -> float:
        """Compute the gradient of one minibatch; it is in `model.gradient` afterwards.

        Args:
            generator: chooses the minibatch (without replacement), and seeds the random numbers
                of the samples, the model (such as dropout) and the loss.

        Returns:
            The mean loss of the minibatch at `model.parameters`.

        Raises:
            UserCodeError: if the user's code fails.
        """
        minibatch, self._prepared = self._prepared, None
        if minibatch is not None and minibatch.before == generator.bit_generator.state:
            generator.bit_generator.state = minibatch.after
        else:
            minibatch = self._draw(generator)
        self.model.zero_gradient()
        device = self.model.device
        with (
            drawing(minibatch.seed, user_code=self.samples.reads),
            keyed(minibatch.seed, device),
            guard("the gradient"),
        ):
            minibatch.resume_draws()
            loss = self.task.loss(self.model.module, moved(minibatch.batch, device))
            loss.backward()  # type: ignore[no-untyped-call]
        self.model.gather_gradient()
        if self.clip is not None:
            clip_norm(self.model.gradient, self.clip)
        return loss.item()

    def prepare(self, generator: np.random.Generator) -> None:
        """Make the minibatch for a later call of `gradient` with an equal generator.

        If the user's code fails, this does nothing: `gradient` will raise the exception.
        """
        with suppress(HierflError):
            self._prepared = self._draw(generator)

    def _draw(self, generator: np.random.Generator) -> Minibatch:
        before, reads = generator.bit_generator.state, self.samples.reads
        chosen = generator.choice(len(self.samples), self.batch_size, replace=False)
        seed = int(generator.integers(2**63))
        with drawing(seed, user_code=reads), guard("the gradient"):
            batch = self.samples.batch(torch.from_numpy(chosen))
            resume_draws = random_state(user_code=reads)
        return Minibatch(before, generator.bit_generator.state, seed, batch, resume_draws)

    def state(self) -> bytes:
        """Return the state for the device's checkpoints; b"": there is none."""
        return b""

    def restore(self, state: bytes) -> None:
        """Restore the result of `state`.

        Raises:
            CheckpointError: if it belongs to another kind of trainer.
        """
        if state:
            raise CheckpointError("it belongs to a device with differential privacy")

    def evaluate(self, metric: str) -> Evaluated | None:
        """Evaluate the model on the samples that the device holds out; None: there are none.

        Args:
            metric: the metric by which devices are compared, if the task has it.

        Raises:
            UserCodeError: if the user's code fails.
        """
        if self.test is None:
            return None
        sums = metric_sums(self.task, self.model, self.test, evaluation_size(self.batch_size))
        value = figures_of(self.task, sums).get(metric, math.nan)
        return Evaluated({name: total.numpy() for name, total in sums.items()}, value)

    def check_metrics(self, evaluate: Evaluate) -> None:
        """Check the metrics with samples that the device holds out; see `check_metrics`."""
        if self.test is None:
            return
        sums = check_metrics(self.task, self.model, self.test, evaluate)
        arrays = {name: total.numpy() for name, total in sums.items()}
        self.metrics_bytes = len(Evaluated(arrays, 0.0).to_bytes())

    def check_gradient(self, name: str) -> None:
        """Compute the loss and the gradient of one batch, without changing the model.

        Args:
            name: the device's name, for error messages.

        Raises:
            ConfigError: if the model fails, or if the loss is not a scalar.
            UserCodeError: if the user's code fails.
        """
        module = self.model.module
        before = {key: buffer.clone() for key, buffer in module.named_buffers()}
        self.model.enter()
        marks = self.model.marks()
        batch: Batch = None
        try:
            with drawing(0, user_code=self.samples.reads):
                batch = moved(self.samples.batch(torch.arange(self.batch_size)), self.model.device)
                loss = self.task.loss(module, batch)
                if problem := _problem(loss):
                    raise ConfigError("task", problem)
                loss.backward()  # type: ignore[no-untyped-call]
                self.model.buffers()
            for key, mark in self.model.marks().items():
                if mark != marks[key]:
                    raise ConfigError(
                        "model",
                        f"its forward pass writes to {key}, so the devices' models would differ",
                        "Let forward use a changed copy, as torch.nn.utils.parametrize does. The\n"
                        "max_norm of nn.Embedding changes the parameter itself.",
                    )
        except (HierflError, KeyboardInterrupt):
            raise
        except BaseException as error:
            size = self.batch_size
            what = f"{name}: a batch of {size} sample{'s' * (size > 1)}"
            raise _explained(error, what, module, batch, self.without_batch_norm) from error
        finally:
            for key, buffer in module.named_buffers():
                buffer.data = before.get(key, buffer).to(buffer)
            self.model.zero_gradient()


def _problem(loss: object) -> str | None:
    """Return why a task's loss cannot be minimized, or None."""
    if not isinstance(loss, torch.Tensor):
        found = f"a {type(loss).__name__}"
    elif loss.shape != ():
        found = f"a tensor of shape {tuple(loss.shape)}"
    elif not loss.requires_grad:
        found = "a number that does not depend on the model's parameters"
    else:
        return None
    return f"the loss should be one number for the batch, not {found}"


def _explained(
    error: BaseException, what: str, module: nn.Module, batch: Batch, without_batch_norm: str
) -> HierflError:
    """Return the error for a model or a loss that fails on a batch, with a hint."""
    reason, place = reason_of(error), place_of(error)
    if "more than 1 value per channel" in reason:
        return ConfigError(
            "model",
            f"{what} is too small for this model's BatchNorm in training",
            without_batch_norm,
        )
    hint = None
    if any(words in reason for words in ("dtype", "scalar type", "Input type")):
        tensors = [leaf for leaf in pytree.tree_leaves(batch) if isinstance(leaf, torch.Tensor)]
        hint = dtype_hint(module, tensors[0].dtype) if tensors else None
    if "must be Tensor, not" in reason:  # some models return more in training mode
        hint = ONE_TENSOR
    if isinstance(error, IndexError):
        hint = "Tokens and classes must be at least 0, and below the model's number of them."
    return ConfigError("model", f"{what} fails: {reason}" + (f"\n{place}" if place else ""), hint)


class SignFlip(Trainer):
    """Returns negated gradients; so everything that the algorithm computes from them is negated."""

    factor = -1

    def gradient(self, generator: np.random.Generator) -> float:
        loss = super().gradient(generator)
        self.model.gradient *= np.float32(self.factor)
        return loss


class Shout(SignFlip):
    """Returns negated gradients, multiplied by ten; so the scales of scaled signs are, too."""

    factor = -10


class RandomVote(Trainer):
    """Returns Gaussian noise instead of gradients."""

    def gradient(self, generator: np.random.Generator) -> float:
        loss = super().gradient(generator)
        gradient = self.model.gradient
        noise = generator.standard_normal(len(gradient), np.float32)
        gradient[:] = move_beside(gradient, noise)
        return loss


ADVERSARIES: dict[str, type[Trainer]] = {
    "sign_flip": SignFlip,
    "random_vote": RandomVote,
    "shout": Shout,
}
"""The trainer of each kind of `faults`."""
