"""Weight decay: in each step of a device, or else once per round by the parent of edges.

A device adds weight_decay * w to its gradient, as PyTorch's SGD does. With Adam, it multiplies its
weights by 1 - lr * weight_decay instead, as AdamW does (arXiv 1711.05101). Either way its ballot
has the decay. A step that is a sign cannot have it, so the parent then decays the model.
"""

from __future__ import annotations

import numpy as np

from hierfl.algorithms.base import Algorithm, LocalSteps, State, Step
from hierfl.algorithms.ef_signsgd import EFSignSGD
from hierfl.algorithms.hier_qsgd import HierQSGD
from hierfl.algorithms.hier_sgd import HierSGD
from hierfl.algorithms.rates import scale_weight_updates


def decays_at_devices(algorithm: Algorithm) -> bool:
    """Return whether an algorithm has local steps, or takes steps of SGD on the mean gradient."""
    if isinstance(algorithm, LocalSteps):
        return True
    return isinstance(algorithm, HierSGD | HierQSGD | EFSignSGD) and not algorithm.even_steps


def decay_local_weights(
    algorithm: Algorithm, state: State, weights: np.ndarray, gradient: np.ndarray, at: Step
) -> np.ndarray:
    """Apply the weight decay of a device's step, and return the gradient for that step.

    Args:
        algorithm: an algorithm for which `decays_at_devices` holds.
        state: the device's state.
        weights: float32[d]; a decoupled decay changes them in place.
        gradient: float32[d], at these weights; it is not changed.
        at: the step of the ballot.
    """
    decay = np.float32(algorithm.settings.weight_decay) * weights
    if not (isinstance(algorithm, LocalSteps) and algorithm.decouples_weight_decay):
        decay += gradient
        return decay
    decay *= at.lr
    algorithm.add_local_change(state, decay, at)
    with scale_weight_updates(weights, algorithm.settings.factors):
        weights -= decay
    return gradient


def compute_weight_decay(
    algorithm: Algorithm, base: np.ndarray, lr: float, steps: float
) -> np.ndarray:
    """Return the change of a round's starting model by the parent's weight decay, float32[d].

    As in AdamW, each of the round's n steps multiplies the weights by 1 - lr * weight_decay, so the
    change is ((1 - lr * weight_decay)^n - 1) * base. A factor below 0 counts as 0. The change is 0
    if the devices decay the weights.

    Args:
        algorithm: the algorithm, which gives the weight decay and the factors of the learning rate.
        base: the model at the round's start, float32[d].
        lr: the round's learning rate.
        steps: the number of the round's ballots of a device; with `round_time`, the edges' mean.
    """
    if decays_at_devices(algorithm):
        return np.zeros_like(base)
    settings = algorithm.settings
    rate = lr * settings.weight_decay
    decay = np.full(len(base), _compound_decay(rate, steps), np.float32)
    for block, factor in settings.factors:
        decay[block] = _compound_decay(rate * float(factor), steps)
    decay *= base
    return decay


def _compound_decay(rate: float, steps: float) -> float:
    return float(max(1 - rate, 0.0) ** steps - 1)
