"""The interfaces through which a device uses its model and its data.

`DeviceTrainer` (PyTorch) and `BoardTrainer` are `Trainer`s. `DeviceTrainer` is also a
`GradientTrainer`, whereas a board keeps its gradients and sends finished ballots.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager
from typing import Protocol, override

import numpy as np

from hierfl.numerics.buffers import Vector
from hierfl.numerics.layout import Layout
from hierfl.protocol.evaluation_sums import EvaluationSums


class Model(Protocol):
    """A model as flat vectors.

    Attributes:
        weights: the shared parameters, float32[d]; the device changes them in place.
        layout: the tensors in `weights`.
        buffer_layout: the tensors in `buffers`.
    """

    weights: Vector
    layout: Layout
    buffer_layout: Layout

    def buffers(self) -> Vector:
        """Return a copy of the buffers, such as BatchNorm's statistics, float32[b]."""

    def set_buffers(self, buffers: Vector, /) -> None:
        """Set the buffers from float32[b]."""

    def release_gradient(self) -> None:
        """Free the gradient's memory until the next one is computed."""


class Trainer(Protocol):
    """A model with a device's samples.

    Attributes:
        has_final_model: set by the device: whether it evaluates the run's last model.
    """

    has_final_model: bool

    @property
    def model(self) -> Model:
        """The model."""

    @property
    def examples(self) -> int:
        """The number of training samples."""

    def evaluate(self, metric: str) -> EvaluationSums | None:
        """Evaluate the model on the held-out samples; None: there are none."""

    def evaluate_former(self, metric: str) -> EvaluationSums | None:
        """Evaluate the model on the held-out samples, scaled as in the previous run."""

    def export_state(self) -> bytes:
        """Return the trainer's state for a checkpoint; b"" if it has none."""

    def restore_state(self, state: bytes) -> None:
        """Restore the result of `export_state`, or raise a CheckpointError."""


class GradientModel(Model, Protocol):
    """A model whose gradients are computed in this process.

    Attributes:
        parameters: `weights`, or their copy on a GPU.
        gradient: the last gradient, float32[d], beside `parameters`.
        personal_layout: the p parameters that stay on the device.
    """

    parameters: Vector
    gradient: Vector
    personal_layout: Layout

    def enter(self) -> None:
        """Copy `weights` to `parameters`."""

    def use(self, weights: Vector) -> None:
        """Use another array as `weights`, without copying that array."""

    def copy_weights(self) -> Vector:
        """Return a copy of `weights` for `use`."""

    def personal(self) -> Vector:
        """Return a copy of the personal parameters, float32[p]."""

    def personal_gradient(self) -> Vector:
        """Return a copy of the personal parameters' gradient, float32[p]."""

    def set_personal(self, flat: Vector) -> None:
        """Set the personal parameters from float32[p]."""


class GradientTrainer(Trainer, Protocol):
    """A trainer that computes gradients in this process."""

    @property
    @override
    def model(self) -> GradientModel:
        """The model."""

    def compute_gradient(self, generator: np.random.Generator) -> float:
        """Write the gradient of a drawn minibatch to `model.gradient`; return its mean loss."""

    def try_minibatch(self, generator: np.random.Generator, with_gradient: bool = False) -> float:
        """Return a drawn minibatch's mean loss at `model.weights`, and leave no other trace."""

    def use_running_statistics(
        self, buffers: Collection[str], batches: int
    ) -> AbstractContextManager[None]:
        """Return a block in which the layers that have these buffers train with them."""

    def prefetch_minibatch(self, generator: np.random.Generator) -> None:
        """Load the minibatch that the generator draws next, without advancing the generator."""
