"""The personal parameters of a device (`personal`), which it trains alone, by the same algorithm.

For them, the device is the only one of an edge of its own, and each step is a round: its ballot is
the decision. Nothing of this is sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from hierfl.algorithms.base import Algorithm, LocalSteps, State, Step
from hierfl.learning.flat_model import FlatModel
from hierfl.numerics.accelerator import has_finite_norm
from hierfl.protocol.checkpoint import checked_array, checked_like

WEIGHTS, ROLE = "personal", "personal."
"""The name of the parameters in a checkpoint, and how those of the states begin."""


class Personal:
    """Trains a model's personal parameters.

    Args:
        model: the model.
        algorithm: that of the federation.
    """

    def __init__(self, model: FlatModel, algorithm: Algorithm) -> None:
        alone = replace(algorithm.settings, participation=1.0, uplink=None, air=None, factors=())
        self._model = model
        self._algorithm = type(algorithm)(model.personal_layout, alone)
        self._steps = algorithm.settings.steps
        self._device, self._edge = self._algorithm.device_state(), self._algorithm.edge_state()

    @property
    def has_finite_gradient(self) -> bool:
        """Whether the gradient has a finite norm in float32."""
        return has_finite_norm(self._model.personal_gradient())

    def step(self, at: Step) -> None:
        """Take a step with the last gradient, in a step of the federation.

        With local steps each gradient moves the parameters: the average over one device is its own.
        """
        alone, algorithm = self._alone(at), self._algorithm
        weights, gradient = self._model.personal(), self._model.personal_gradient()
        if isinstance(algorithm, LocalSteps):
            algorithm.local_step(self._device, weights, gradient, alone)
        else:
            edge = algorithm.edge_round(self._edge, [1])
            edge.add(0, algorithm.ballot(self._device, gradient, alone))
            algorithm.apply(weights, edge.decide(alone), alone)
        self._model.set_personal(weights)

    def _alone(self, at: Step) -> Step:
        round_ = (at.round - 1) * self._steps + at.step
        return replace(at, round=round_, step=1, weight=1.0, device=0, devices=1)

    def arrays(self) -> dict[str, np.ndarray]:
        """Return the parameters and the states for a checkpoint."""
        states = {f"{ROLE}device.": self._device, f"{ROLE}edge.": self._edge}
        found = {
            role + name: array for role, state in states.items() for name, array in state.items()
        }
        return {WEIGHTS: self._model.personal(), **found}

    def restore(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Undo `arrays`.

        Raises:
            CheckpointError: if an array is missing, or of another model; nothing is changed then.
        """
        size = (self._model.personal_layout.d,)
        weights = checked_array(arrays.get(WEIGHTS), WEIGHTS, np.float32, size)

        def state(role: str, like: State) -> State:
            return checked_like({name: arrays.get(f"{ROLE}{role}.{name}") for name in like}, like)

        self._device, self._edge = state("device", self._device), state("edge", self._edge)
        self._model.set_personal(weights)
