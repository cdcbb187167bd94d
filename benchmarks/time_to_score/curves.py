"""A run's accuracy against time and bytes, and what the tables read from it."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple


class Curve(NamedTuple):
    """For each scored model: when the cloud had it, a device's bytes so far, and its accuracy."""

    seconds: Sequence[float]
    ip_bytes: Sequence[float]
    accuracy: Sequence[float]
    is_real: bool

    def find_cost(self, target: float) -> tuple[float, float]:
        """Return the seconds and bytes until the first model at a target; infinite without one."""
        for at, accuracy in enumerate(self.accuracy):
            if accuracy >= target:
                return self.seconds[at], self.ip_bytes[at]
        return math.inf, math.inf

    def find_accuracy(self, seconds: float) -> float:
        """Return the accuracy of the latest model at a time; NaN if there is none yet."""
        count = bisect_right(self.seconds, seconds)
        return self.accuracy[count - 1] if count else math.nan
