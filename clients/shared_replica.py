"""Lets the devices of a run in one process share one model object, and equal weights.

The replicas of a cluster are identical, so each update needs to be computed only once. A weight
vector is never changed after it has been computed: an update makes a new one. A device that is late
or has moved therefore keeps exactly the weights that it would have in a process of its own. Using
the same memory for all devices' passes also keeps it in the CPU's cache.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import override

import numpy as np

from hierfl.algorithms.base import Algorithm, Step, overrides_method
from hierfl.checkpoint.state import Checkpoint
from hierfl.clients.replica import ModelReplica
from hierfl.clients.trainer import GradientModel, GradientTrainer
from hierfl.codecs import AnyCodec
from hierfl.protocol.messages import Base


@dataclass(frozen=True)
class _DecisionUpdate:
    """The weights before and after a decision.

    `cause` has the decision, the decision's step and the learning rate.
    """

    cause: tuple[object, ...]
    before: np.ndarray
    after: np.ndarray


@dataclass(frozen=True)
class _BaseUpdate:
    """A round's starting model; `cause` has the last base's hash and the message's payloads."""

    cause: tuple[object, ...]
    weights: np.ndarray
    hash: str


class SharedModel:
    """The model object of several `SharedReplica`s, and the latest updates of its weights.

    Args:
        model: a model on the CPU, whose only state is its weights: without buffers or personal
            parameters. The replicas must all be used in one thread.
    """

    def __init__(self, model: GradientModel) -> None:
        self.model = model
        self.initial_weights = model.weights
        self.last_decision: _DecisionUpdate | None = None
        self.last_base: _BaseUpdate | None = None


class SharedReplica(ModelReplica):
    """A replica that takes over an update if the previous device has computed the same one.

    Args:
        trainer: the device's samples, with `shared.model` as its model.
        algorithm: a built-in algorithm.
        downlink: a built-in codec.
        shared: the model of all devices, with the trainer's initial weights.
    """

    def __init__(
        self,
        trainer: GradientTrainer,
        algorithm: Algorithm,
        downlink: AnyCodec,
        shared: SharedModel,
    ) -> None:
        self._shared = shared
        self._weights = shared.initial_weights
        self._learns_from_bases = overrides_method(algorithm, "learn")
        super().__init__(trainer, algorithm, downlink)

    @property
    @override
    def _model(self) -> GradientModel:
        return self._bind_weights()

    @override
    def apply_base(self, base: Base, at: Step) -> None:
        cause = (self.hash, base.first, base.model, base.change, base.buffers)
        last = self._shared.last_base
        if last is None or last.cause != cause or self._learns_from_bases:
            self._copy_weights()
            super().apply_base(base, at)
            if last is None or last.hash != self.hash or last.cause != cause:
                last = _BaseUpdate(cause, self._weights, self.hash)
                self._shared.last_base = last
        self._weights = last.weights
        self.hash = last.hash
        self._has_initial_weights = False

    @override
    def apply_decision(self, decision: bytes, at: Step) -> None:
        cause = (at.round, at.step, at.lr, decision)
        before = self._weights
        last = self._shared.last_decision
        if last is None or last.before is not before or last.cause != cause:
            self._copy_weights()
            super().apply_decision(decision, at)
            last = _DecisionUpdate(cause, before, self._weights)
            self._shared.last_decision = last
        self._weights = last.after

    @override
    def evaluate(self, metric: str, is_former: bool = False) -> bytes:
        self._bind_weights()
        return super().evaluate(metric, is_former)

    @override
    def measure_best_step(self, at: Step) -> float | None:
        self._bind_weights()
        return super().measure_best_step(at)

    @override
    def restore_checkpoint(self, checkpoint: Checkpoint, at: Step) -> tuple[Step, bool]:
        self._copy_weights()
        return super().restore_checkpoint(checkpoint, at)

    def _bind_weights(self) -> GradientModel:
        """Return the shared model, with this device's weights."""
        model = self._shared.model
        if model.weights is not self._weights:
            model.use(self._weights)
        return model

    def _copy_weights(self) -> None:
        """Give this device a weight vector that no other device has, before changing it."""
        self._weights = self._model.copy_weights()
