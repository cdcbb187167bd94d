"""Measures how much of an array's rounding error comes back in its next version.

The server sends x + e in place of x, and adds the nodes' updates to x. If training has the Jacobian
J, the next version is off by (J - I) e. Since e is unrelated to all else, the regression of the
array's change on e has the slope trace(J - I) / size. For a contraction, the mean square of
(J - I) e is at most twice the mean square of e times |slope|.

The slope is near 0 for a neural network, and -1 for nodes that converge within a round. It is
positive if the replies bring e back, as when they have another shape; such errors add up.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from hierfl.flower.compression.arrays import Floats, compute_rms

NOISE_PER_CHANGE = 1 / 4
"""The noise that a step may cause, relative to the array's change. Noise counts as change, so only
a share well below 1/2 lets both fall to zero."""

ERROR_PER_SPREAD = 1 / 500
"""A rounding error that is always allowed, relative to the spread of the values."""

NOISE_PER_SPREAD = 1 / 6000
"""What larger errors may add to the array in a round, relative to the spread of the values."""

ACCUMULATED_ROUNDS = 64
"""For how many rounds errors are assumed to add up, if the slope is positive."""

KEPT_PRECISION = 400.0
"""This much precision is never forgotten, since a fine step says little about the slope."""

STEP_PER_ERROR = math.sqrt(12)
"""A step, relative to the root mean square of its rounding errors."""


@dataclass(frozen=True)
class Sensitivity:
    """An estimate of how much of an array's rounding error comes back in its next change.

    Attributes:
        slope: the slope of the regression of the change on the error, as the weighted mean of the
            measurements.
        precision: 1 / the variance of the slope.
    """

    slope: float = 0.0
    precision: float = 1.0

    def add_measurement(self, error: Floats, change: Floats) -> Sensitivity:
        """Return the estimate after a version with the rounding `error` has changed by `change`."""
        error_size = compute_rms(error)
        change_size = compute_rms(change)
        if not (0 < error_size < math.inf and 0 < change_size < math.inf):
            return self
        ratio = min(error_size / change_size, 1e6)
        correlation = float(np.mean((error / error_size) * (change / change_size)))
        precision = error.size * ratio**2
        earlier = min(self.precision, KEPT_PRECISION + 3 * precision)
        total = earlier + precision
        return Sensitivity((earlier * self.slope + error.size * ratio * correlation) / total, total)

    def limit_step_by_change(self, change: float) -> float:
        """Return the largest step for an array whose change has this root mean square."""
        return STEP_PER_ERROR * NOISE_PER_CHANGE * change / math.sqrt(self._possible_gain)

    def limit_step_by_spread(self, spread: float, modest_step: float) -> float:
        """Return the largest step for values with this standard deviation.

        Args:
            spread: the standard deviation.
            modest_step: a step near the array's change. The result is coarser only if the nodes
                are proven insensitive, and finer only if they are proven sensitive.
        """
        cautious, bold = (
            STEP_PER_ERROR * spread * (ERROR_PER_SPREAD + NOISE_PER_SPREAD / max(gain, 1e-9))
            for gain in (self._possible_gain, self._proven_gain)
        )
        return min(max(modest_step, cautious), bold)

    def accumulate_errors(self, earlier: float, error: float) -> float:
        """Return the size of a new rounding error together with those that still have an effect."""
        kept = self._share if self.slope > self._standard_error else 1 - self._share
        return math.hypot(kept * earlier, error)

    def estimate_noise(self, accumulated: float, error: float) -> float:
        """Return the noise in the next version, for `accumulate_errors` and the last error.

        The arguments and the result are root mean squares. While the slope is uncertain, the result
        is too high.
        """
        # The first holds if all directions are equally sensitive, the second if only a few are.
        return max(self._share * accumulated, math.sqrt(self._share / 2) * error)

    @property
    def _share(self) -> float:
        return min(math.hypot(self.slope, self._standard_error), 1.0)

    @property
    def _standard_error(self) -> float:
        return 1 / math.sqrt(self.precision)

    @property
    def _proven_gain(self) -> float:
        """A lower bound of the noise's mean square, relative to the errors' mean square."""
        size = max(abs(self.slope) - 2 * self._standard_error, 0.0)
        return ACCUMULATED_ROUNDS * size * size if self.slope > 0 else size

    @property
    def _possible_gain(self) -> float:
        """An upper bound of the noise's mean square, relative to the errors' mean square."""
        return max(abs(self.slope) + self._standard_error, self._proven_gain)
