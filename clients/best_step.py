"""A device's trial of one step along its own decision, from which the first rate is chosen."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from hierfl.algorithms.adaptive_rate import search_best_step
from hierfl.algorithms.base import Algorithm, Step
from hierfl.algorithms.ef_lion import EFLion
from hierfl.clients.trainer import GradientTrainer
from hierfl.errors import HierflError
from hierfl.numerics.accelerator import has_finite_norm, to_host

_DRAW_PURPOSE = "best step"


def measure_best_step(
    trainer: GradientTrainer, algorithm: EFLion, personal_algorithm: Algorithm | None, at: Step
) -> float | None:
    """Return the size of the step that lowers the loss of one minibatch most.

    The model and the task are as before afterwards. The trial takes one gradient, and usually three
    more losses.

    Args:
        trainer: the device's samples, and the model at the run's first weights.
        algorithm: turns the gradient into a decision, and applies it.
        personal_algorithm: does so for the personal parameters, which move at the same rate; None
            if the model has none.
        at: the round's start, with the usual learning rate.

    Returns:
        `at.lr` times a power of two; None if the minibatch has no finite loss or no gradient.
    """
    loss_before = trainer.try_minibatch(at.draw(_DRAW_PURPOSE), with_gradient=True)
    direction = to_host(trainer.model.gradient)
    if not (math.isfinite(loss_before) and has_finite_norm(direction) and direction.any()):
        return None
    model = trainer.model
    move_shared = _make_move(algorithm, model.weights, direction, at)
    move_personal = None
    if isinstance(personal_algorithm, EFLion):
        if not has_finite_norm(personal_direction := model.personal_gradient()):
            return None
        move_personal = _make_move(personal_algorithm, model.personal(), personal_direction, at)

    def place_model(step: float) -> None:
        model.weights[:] = move_shared(step)
        if move_personal is not None:
            model.set_personal(move_personal(step))

    def compute_loss(step: float) -> float:
        try:
            place_model(step)
            return trainer.try_minibatch(at.draw(_DRAW_PURPOSE))
        except HierflError:  # a loss may check its input, such as a variance that is now negative
            return math.inf
        finally:
            place_model(0)

    return search_best_step(compute_loss, loss_before, float(str(at.lr)))


def _make_move(
    algorithm: EFLion, weights: np.ndarray, gradient: np.ndarray, at: Step
) -> Callable[[float], np.ndarray]:
    """Return a function that gives the present weights after a step of some size, or of none."""
    algorithm.shape_direction(gradient)
    decision = at.signs(gradient).tobytes()
    start = weights.copy()

    def move(step: float) -> np.ndarray:
        if not step:
            return start
        moved = start.copy()
        algorithm.apply(moved, decision, replace(at, lr=np.float32(step)))
        return moved

    return move
