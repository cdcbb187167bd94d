"""A device's trial of one step along its own decision, from which the first rate is chosen."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from hierfl.algorithms.adaptive_rate import search_best_step
from hierfl.algorithms.base import Step
from hierfl.algorithms.ef_lion import EFLion
from hierfl.clients.trainer import GradientTrainer
from hierfl.errors import HierflError
from hierfl.numerics.accelerator import has_finite_norm, to_host

_DRAW_PURPOSE = "best step"


def measure_best_step(trainer: GradientTrainer, algorithm: EFLion, at: Step) -> float | None:
    """Return the size of the step that lowers the loss of one minibatch most.

    The model and the task are as before afterwards. The trial takes one gradient, and usually three
    more losses.

    Args:
        trainer: the device's samples, and the model at the run's first weights.
        algorithm: turns the gradient into a decision, and applies it.
        at: the round's start, with the usual learning rate.

    Returns:
        `at.lr` times a power of two; None if the minibatch has no finite loss or no gradient.
    """
    loss_before = trainer.try_minibatch(at.draw(_DRAW_PURPOSE), with_gradient=True)
    direction = to_host(trainer.model.gradient)
    if not (math.isfinite(loss_before) and has_finite_norm(direction) and direction.any()):
        return None
    algorithm.shape_direction(direction)
    decision = at.signs(direction).tobytes()
    weights = trainer.model.weights
    start = weights.copy()

    def compute_loss(step: float) -> float:
        try:
            algorithm.apply(weights, decision, replace(at, lr=np.float32(step)))
            return trainer.try_minibatch(at.draw(_DRAW_PURPOSE))
        except HierflError:  # a loss may check its input, such as a variance that is now negative
            return math.inf
        finally:
            weights[:] = start

    return search_best_step(compute_loss, loss_before, float(str(at.lr)))
