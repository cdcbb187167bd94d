"""Decoupled weight decay (arXiv 1711.05101), which the parent of edges applies once per round."""

from __future__ import annotations

import numpy as np

from hierfl.algorithms.base import Algorithm, count_local_steps


def compute_weight_decay(
    algorithm: Algorithm, base: np.ndarray, lr: float, steps: float
) -> np.ndarray:
    """Return the change of a round's starting model by weight decay, float32[d].

    As in AdamW, each of the round's n gradient steps multiplies the weights by 1 - lr *
    weight_decay, so the change is ((1 - lr * weight_decay)^n - 1) * base. A factor below 0 counts
    as 0.

    Args:
        algorithm: the algorithm, which gives the weight decay, the factors of the learning rate and
            the local steps.
        base: the model at the round's start, float32[d].
        lr: the round's learning rate.
        steps: the number of the round's ballots of a device; with `round_time`, the edges' mean.
    """
    settings = algorithm.settings
    rate = lr * settings.weight_decay
    gradient_steps = steps * count_local_steps(algorithm)
    decay = np.full(len(base), _compound_decay(rate, gradient_steps), np.float32)
    for block, factor in settings.factors:
        decay[block] = _compound_decay(rate * float(factor), gradient_steps)
    decay *= base
    return decay


def _compound_decay(rate: float, steps: float) -> float:
    return float(max(1 - rate, 0.0) ** steps - 1)
