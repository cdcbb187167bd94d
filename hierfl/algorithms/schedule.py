"""The learning rate, which the cloud computes once per round."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from hierfl.errors import ConfigError, PayloadError
from hierfl.loader import import_object
from hierfl.numerics.layout import Layout

SCHEDULE_CONFIG_KEY = "algorithm.schedule"

BUILT_IN_SCHEDULES: dict[str, Callable[[int, int], float]] = {
    "cosine": lambda done, rounds: (1 + math.cos(math.pi * done / rounds)) / 2,
    "constant": lambda done, rounds: 1.0,
    "linear": lambda done, rounds: 1 - done / rounds,
    "step": lambda done, rounds: 0.1 ** ((done >= rounds / 2) + (done >= 0.75 * rounds)),
}
"""By name, functions (completed rounds, total rounds) -> factor of the learning rate."""


def compute_learning_rate(schedule: str, lr: float, round_: int, rounds: int) -> np.float32:
    """Return the learning rate of a round.

    Args:
        schedule: one of `BUILT_IN_SCHEDULES`, or a user's `module:function`, which is called with
            (t, R) and returns the factor of the learning rate.
        lr: the learning rate before the schedule's factor.
        round_: t, from 1 to R.
        rounds: R, the total number of rounds.

    Raises:
        ConfigError: if there is no such function, or its factor is not a number of at least 0.

    >>> [float(compute_learning_rate(name, 1.0, 3, 4)) for name in ("constant", "linear", "step")]
    [1.0, 0.5, 0.10000000149011612]
    """
    if schedule in BUILT_IN_SCHEDULES:
        return np.float32(lr * BUILT_IN_SCHEDULES[schedule](round_ - 1, rounds))
    factor = import_object(schedule, SCHEDULE_CONFIG_KEY)(round_, rounds)
    if not isinstance(factor, int | float) or not 0 <= factor < math.inf:
        raise ConfigError(
            SCHEDULE_CONFIG_KEY, f"{schedule} returned {factor!r:.80} for round {round_}"
        )
    return np.float32(lr * factor)


MAX_STEEPNESS_FOR_DEFAULT_LR = 4500.0
"""The largest `estimate_steepness` with which models learn at the usual rates of sign descent."""

TYPICAL_STEEPNESS = 1100.0
"""The `estimate_steepness` of the models on which the default learning rates were tuned."""


def estimate_steepness(layout: Layout, weights: np.ndarray) -> float:
    """Return how fast a model's layers change if all weights move by the same amount.

    A step of sign descent moves each weight by lr, whatever its size. The spectral norm of such a
    step is up to lr sqrt(m n) for a layer with m outputs and n inputs. Random weights with a root
    mean square of s have a norm of about s sqrt(max(m, n)). So a layer changes by up to lr
    sqrt(min(m, n)) / s of itself, and these changes add up over the layers. s counts as at least 1
    / sqrt(3 n), with which PyTorch's layers begin, because the weights of adapters begin at 0.

    Args:
        layout: the model's trainable tensors; those with one axis are no layers.
        weights: their values, float32[d].

    >>> estimate_steepness(Layout(("weight", "bias"), ((1, 4), (1,))), np.full(5, 2, np.float32))
    0.5
    """
    total = 0.0
    for shape, tensor_slice in zip(layout.shapes, layout.slices, strict=True):
        values = weights[tensor_slice]
        if len(shape) > 1 and values.size:
            inputs = math.prod(shape[1:])
            root_mean_square = math.sqrt(float(values @ values) / values.size)
            total += math.sqrt(min(shape[0], inputs)) / max(
                root_mean_square, 1 / math.sqrt(3 * inputs)
            )
    return total


def adapt_lr_to_steepness(lr: float, steepness: float) -> float:
    """Return `lr`, or for a steep model a lower rate, rounded to two significant digits.

    >>> adapt_lr_to_steepness(0.002, MAX_STEEPNESS_FOR_DEFAULT_LR)
    0.002
    >>> adapt_lr_to_steepness(0.002, 10 * TYPICAL_STEEPNESS)
    0.0002
    """
    return (
        lr
        if steepness <= MAX_STEEPNESS_FOR_DEFAULT_LR
        else float(f"{lr * TYPICAL_STEEPNESS / steepness:.1e}")
    )


@dataclass(frozen=True)
class LearningRateSchedule:
    """The learning rate of every round of a run.

    Attributes:
        kind: see `compute_learning_rate`.
        lr: the learning rate of the first round.
        rounds: R, the total number of rounds.
        warmup: W, the number of initial rounds t in which the rate is multiplied by t / (W + 1).

    >>> LearningRateSchedule("constant", 0.5, 3).compute_rate(2)
    np.float32(0.5)
    >>> schedule = LearningRateSchedule("constant", 1.0, 9, warmup=3)
    >>> [float(schedule.compute_rate(t)) for t in range(1, 6)]
    [0.25, 0.5, 0.75, 1.0, 1.0]
    """

    kind: str
    lr: float
    rounds: int
    warmup: int = 0

    def compute_rate(self, round_: int) -> np.float32:
        """Return the learning rate of a round, from 1 to R."""
        rate = compute_learning_rate(self.kind, self.lr, round_, self.rounds)
        return rate if round_ > self.warmup else rate * np.float32(round_ / (self.warmup + 1))


def encode_learning_rate(lr: np.float32) -> int:
    """Return the bits of a float32 learning rate, so that it is transmitted exactly."""
    return int(np.float32(lr).view(np.uint32))


def decode_learning_rate(bits: int) -> np.float32:
    """Return the float32 learning rate whose bits `encode_learning_rate` has returned.

    Raises:
        PayloadError: if the bits do not encode a finite learning rate of at least 0.
    """
    if not 0 <= bits < _FLOAT32_INFINITY_BITS:
        raise PayloadError(f"an invalid learning rate, with the bits {bits}")
    return np.uint32(bits).view(np.float32)


_FLOAT32_INFINITY_BITS = 0x7F800000
"""The bits of infinity. As an integer, the bits of any finite float32 of at least 0 are smaller."""
