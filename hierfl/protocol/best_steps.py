"""The devices' best steps, from which the first learning rate is chosen, in a secure sum."""

from __future__ import annotations

import math

import numpy as np

from hierfl.errors import PayloadError
from hierfl.secure.array_sums import NamedArrays

_ARRAY_NAME = "log2"

_MAX_EXPONENT = 100
"""A step with a larger logarithm, or a smaller one than the negative, is no learning rate."""


def encode_best_step(step: float) -> NamedArrays:
    """Return what a device adds to the sum: the logarithm of its best step."""
    return {_ARRAY_NAME: np.array(math.log2(step))}


def decode_mean_step(arrays: NamedArrays, devices: int) -> float:
    """Return the geometric mean of some devices' steps, to three digits, from their sum.

    Raises:
        PayloadError: if the arrays are no such sum.

    >>> decode_mean_step({"log2": np.array(math.log2(0.002) + math.log2(0.008))}, 2)
    0.004
    """
    total = np.ravel(arrays.get(_ARRAY_NAME, ()))
    if total.size != 1 or not abs(total[0]) <= _MAX_EXPONENT * devices:
        raise PayloadError("an invalid sum of steps")
    # Rounded, since the last bits of a power depend on the machine.
    return float(f"{2 ** (total[0] / devices):.3g}")


def check_best_steps(steps: list[float]) -> None:
    """Raise PayloadError if a step of `BaseAck.best_steps` cannot be a learning rate."""
    if not all(2.0**-_MAX_EXPONENT <= step <= 2.0**_MAX_EXPONENT for step in steps):
        raise PayloadError("an invalid best step")
