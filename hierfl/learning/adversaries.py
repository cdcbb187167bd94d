"""Devices that send wrong gradients, for experiments with `faults`."""

from __future__ import annotations

import numpy as np

from hierfl.learning.trainer import Trainer
from hierfl.numerics.accelerator import move_beside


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
