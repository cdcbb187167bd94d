"""Shrinks scaled signs that are far beyond those of any honest device, as from unscaled inputs.

A ballot's size is its largest scale. The usual size is the lower median over the cluster, so that
one of two devices can be an outlier. An honest device can exceed the usual size in two ways:

- The others have fitted their samples, and their gradients are near 0. So the usual size counts as
  at least `MIN_USUAL_SIZE`.
- At the optimum, a device whose data differ sends the negated sum of all others' vectors. So an
  outlier must also outweigh that sum.

An outlier gets the usual size, since at the limit it would still drown all other devices. It keeps
at most that size for the rest of the round, while its residual decays.

BatchNorm hides such inputs from the gradient, but not from its statistics. So an edge also leaves a
device with outlying buffers out of their mean.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median_low

import numpy as np

MAX_SIZE_RATIO = 100.0
"""A ballot of up to this multiple of the usual size is no outlier."""

MAX_SUM_RATIO = 4.0
"""Nor is one that weighs up to this multiple of all other devices' ballots of the usual size."""

MIN_USUAL_SIZE = 0.1
"""About the largest gradient of an untrained model on scaled data."""

MAX_BUFFER_RATIO = MAX_SIZE_RATIO**2
"""A buffer's value of up to this multiple of its usual size is no outlier. The ratio is squared,
since BatchNorm's variance grows with the square of the inputs."""


def find_outlying_buffers(buffers: Sequence[np.ndarray]) -> list[bool]:
    """Return for each device whether one of its buffers' values would drown the others' in a mean.

    A value's usual size is the lower median over the devices, and at least 1.

    Args:
        buffers: float32[b] for each device.

    >>> find_outlying_buffers([np.array(values) for values in ([0, 5e4], [9e3, 1e8], [2e4, 5e4])])
    [False, False, False]
    >>> find_outlying_buffers([np.array([0.1, 30]), np.array([-2e4, 30])])
    [False, True]
    """
    peaks = np.zeros(len(buffers[0]) if buffers else 0, np.float32)
    for values in buffers:
        np.maximum(peaks, np.abs(values), out=peaks)
    suspect = peaks > MAX_BUFFER_RATIO  # usually none, so that no median is needed
    if not suspect.any():
        return [False] * len(buffers)
    sizes = np.abs([values[suspect] for values in buffers])
    usual = np.maximum(np.quantile(sizes, 0.5, axis=0, method="lower"), 1)
    return [bool(row.any()) for row in sizes / MAX_BUFFER_RATIO > usual]


class OutlierLimiter:
    """Finds the outliers among an edge's devices in one round.

    Args:
        examples: the number of samples of each device, by position; it may change in the round.

    >>> limiter = OutlierLimiter([10, 10, 10, 10])
    >>> limiter.compute_factors({0: 1.0, 1: 4000.0, 2: 1.0, 3: 50.0})
    {1: np.float32(0.00025)}
    >>> limiter.compute_factors({0: 1.0, 1: 2.0, 2: 1.0, 3: 50.0})
    {1: np.float32(0.5)}
    """

    def __init__(self, examples: Sequence[int]) -> None:
        self._examples = examples
        self._outliers: set[int] = set()

    def compute_factors(
        self, sizes: Mapping[int, float], is_weighted: bool = False
    ) -> dict[int, np.float32]:
        """Return the factor for the scales of each outlier, by position.

        Args:
            sizes: the largest scale of each device that has sent scales, by position.
            is_weighted: whether the devices have multiplied their gradients by `Step.weight`.
        """
        total = sum(self._examples) or 1
        shares = {device: max(self._examples[device], 1) / total for device in sizes}
        if is_weighted:
            voters = sum(count > 0 for count in self._examples) or 1
            sizes = {device: size / (voters * shares[device]) for device, size in sizes.items()}
        usual = max(median_low(sizes.values()), MIN_USUAL_SIZE)
        for device, size in sizes.items():
            others = 1 / shares[device] - 1
            if size > usual * max(MAX_SIZE_RATIO, MAX_SUM_RATIO * others):
                self._outliers.add(device)
        return {
            device: np.float32(usual / size)
            for device, size in sizes.items()
            if device in self._outliers and size > usual
        }
