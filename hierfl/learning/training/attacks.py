"""Trainers of dishonest devices, which return wrong gradients, for the section `faults`."""

from __future__ import annotations

from typing import override

import numpy as np
import torch

from hierfl.errors import ConfigError
from hierfl.learning.data.samples import Batch, is_text_list
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.numerics.accelerator import move_to_device_of


class SignFlipAttack(DeviceTrainer):
    """A dishonest trainer that negates its gradients, and thereby its votes."""

    factor = -1

    @override
    def compute_gradient(self, generator: np.random.Generator) -> float:
        loss = super().compute_gradient(generator)
        self.model.gradient *= np.float32(self.factor)
        return loss


class ScaledGradientAttack(SignFlipAttack):
    """A dishonest trainer that multiplies its gradients by -10, which also inflates its scales."""

    factor = -10


class RandomVoteAttack(DeviceTrainer):
    """A dishonest trainer that returns Gaussian noise instead of gradients."""

    @override
    def compute_gradient(self, generator: np.random.Generator) -> float:
        loss = super().compute_gradient(generator)
        gradient = self.model.gradient
        noise = generator.standard_normal(len(gradient), np.float32)
        gradient[:] = move_to_device_of(gradient, noise)
        return loss


class LabelFlipAttack(DeviceTrainer):
    """A dishonest trainer that takes the class with the index y for C - 1 - y, of C classes."""

    @override
    def check_gradient(self, name: str) -> np.ndarray:
        zeros = super().check_gradient(name)
        self._draw_minibatch(np.random.default_rng(0))  # refuses other samples before the run
        return zeros

    @override
    def _read_batch(self, chosen: torch.Tensor) -> Batch:
        classes = self.task.facts.classes
        match super()._read_batch(chosen):
            case (inputs, torch.Tensor() as labels, *names) if classes > 1 and all(
                map(is_text_list, names)
            ):
                return inputs, classes - 1 - labels, *names
        raise ConfigError("faults.label_flip", "needs samples that are pairs of input and class")


ATTACK_TRAINERS: dict[str, type[DeviceTrainer]] = {
    "sign_flip": SignFlipAttack,
    "random_vote": RandomVoteAttack,
    "scaled_sign_flip": ScaledGradientAttack,
    "label_flip": LabelFlipAttack,
}
"""The trainer class for each attack in `faults` that a device can make without other ballots."""
