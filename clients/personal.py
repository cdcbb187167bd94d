"""Trains a device's personal parameters (`personal`) locally, with the federation's algorithm.

For these parameters, the device simulates an edge whose only device it is, and each step is a
round: the ballot becomes the decision. Nothing is sent.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase

import numpy as np

from hierfl.algorithms.base import Abstention, Algorithm, LocalSteps, State, Step
from hierfl.algorithms.common_scales import SECURE_SUM_VARIANTS
from hierfl.checkpoint.state import require_array, require_arrays_like
from hierfl.clients.trainer import GradientModel
from hierfl.numerics.accelerator import has_finite_norm

WEIGHTS_ARRAY_NAME = "personal"
"""The name of the personal parameters in a checkpoint."""
STATE_ARRAY_PREFIX = "personal."
"""The prefix of the names of the personal algorithm states in a checkpoint."""


class PersonalBuffers:
    """Keeps the buffers of personal layers, such as BatchNorm's statistics, on the device.

    A buffer is personal if a pattern matches its name, or if all trained parameters of its layer
    are personal. Personal buffers keep their place in the vector that nodes exchange, where devices
    send zeros.

    Args:
        model: the model.
        patterns: the patterns of `personal`.

    Attributes:
        names: the names of the personal buffers.
    """

    def __init__(self, model: GradientModel, patterns: Sequence[str]) -> None:
        layers = {*map(_get_layer_name, model.personal_layout.names)}
        layers -= {*map(_get_layer_name, model.layout.names)}
        self._model = model
        self._is_personal = np.zeros(model.buffer_layout.d, bool)
        self.names: set[str] = set()
        for name, place in zip(model.buffer_layout.names, model.buffer_layout.slices, strict=True):
            is_matched = any(fnmatchcase(name, pattern) for pattern in patterns)
            if is_matched or _get_layer_name(name) in layers:
                self._is_personal[place] = True
                self.names.add(name)

    def keep_in(self, received: np.ndarray) -> np.ndarray:
        """Return received buffers, float32[b], with the device's values for the personal ones."""
        return np.where(self._is_personal, self._model.buffers(), received)

    def hide_in(self, buffers: np.ndarray) -> np.ndarray:
        """Return the device's buffers, float32[b], with zeros in place of the personal ones."""
        return np.where(self._is_personal, np.float32(0), buffers)


def _get_layer_name(tensor_name: str) -> str:
    return tensor_name.rpartition(".")[0]


class PersonalOptimizer:
    """Trains the parameters of a device's model that are not shared with the federation.

    Args:
        model: the model.
        algorithm: the federation's algorithm, whose class and settings are reused.

    Attributes:
        algorithm: that algorithm for the personal parameters.
    """

    def __init__(self, model: GradientModel, algorithm: Algorithm) -> None:
        local_settings = replace(
            algorithm.settings, participation=1.0, uplink=None, air=None, factors=(), summed=0
        )
        # Nothing is masked here, so the algorithm needs no variant for secure sums.
        plain = (
            kind for kind, summed in SECURE_SUM_VARIANTS.items() if isinstance(algorithm, summed)
        )
        self._model = model
        self.algorithm = next(plain, type(algorithm))(model.personal_layout, local_settings)
        self._steps = algorithm.settings.steps
        self._device_state = self.algorithm.device_state()
        self._edge_state = self.algorithm.edge_state()

    @property
    def has_finite_gradient(self) -> bool:
        """Whether the gradient of the personal parameters has a finite norm in float32."""
        return has_finite_norm(self._model.personal_gradient())

    def step(self, at: Step) -> None:
        """Update the personal parameters with the last gradient, in the federation's step `at`.

        With local steps, each gradient is applied directly: averaging over one device changes
        nothing.
        """
        local_step = self._to_local_step(at)
        algorithm = self.algorithm
        weights = self._model.personal()
        gradient = self._model.personal_gradient()
        settings = algorithm.settings
        if settings.weight_decay:
            weights *= np.float32(max(1 - float(at.lr) * settings.weight_decay, 0.0))
        if isinstance(algorithm, LocalSteps):
            algorithm.local_step(self._device_state, weights, gradient, local_step)
        else:
            try:
                ballot = algorithm.ballot(self._device_state, gradient, local_step)
            except Abstention:
                return
            edge = algorithm.edge_round(self._edge_state, [1])
            edge.add(0, ballot)
            algorithm.apply(weights, edge.decide(local_step), local_step)
        self._model.set_personal(weights)

    def restart(self) -> None:
        """Forget earlier gradients; see `Algorithm.restart_optimizer`."""
        self.algorithm.restart_optimizer(self._device_state)

    def _to_local_step(self, at: Step) -> Step:
        round_ = (at.round - 1) * self._steps + at.step
        return replace(at, round=round_, step=1, first_step=1, weight=1.0, device=0, devices=1)

    def export_arrays(self) -> dict[str, np.ndarray]:
        """Return the personal parameters and their algorithm states, as arrays for a checkpoint."""
        states = {
            f"{STATE_ARRAY_PREFIX}device.": self._device_state,
            f"{STATE_ARRAY_PREFIX}edge.": self._edge_state,
        }
        state_arrays = {
            role + name: array for role, state in states.items() for name, array in state.items()
        }
        return {WEIGHTS_ARRAY_NAME: self._model.personal(), **state_arrays}

    def restore_arrays(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Restore the personal parameters and their states from the output of `export_arrays`.

        Raises:
            CheckpointError: if an array is missing, or of another model; nothing is changed then.
        """
        size = (self._model.personal_layout.d,)
        weights = require_array(
            arrays.get(WEIGHTS_ARRAY_NAME), WEIGHTS_ARRAY_NAME, np.float32, size
        )

        def state(role: str, like: State) -> State:
            return require_arrays_like(
                {name: arrays.get(f"{STATE_ARRAY_PREFIX}{role}.{name}") for name in like}, like
            )

        self._device_state = state("device", self._device_state)
        self._edge_state = state("edge", self._edge_state)
        self._model.set_personal(weights)
