"""A run's accuracy against time and bytes, and what the tables read from it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from benchmarks.time_to_score.conditions import TARGET_ACCURACY


class Curve(NamedTuple):
    """For each round's model: when the cloud had it, a device's bytes so far, and its accuracy."""

    seconds: Sequence[float]
    ip_bytes: Sequence[float]
    accuracy: Sequence[float]

    def find_cost(self, target: float = TARGET_ACCURACY) -> tuple[float, float]:
        """Return the seconds and bytes until the first model at a target; infinite without one."""
        for at, accuracy in enumerate(self.accuracy):
            if accuracy >= target:
                return self.seconds[at], self.ip_bytes[at]
        return math.inf, math.inf


def format_times(curves: Sequence[Curve]) -> str:
    """Return the mean and range of the seconds to the target, or each seed's if one misses it.

    A mean of only the seeds that reach the target would flatter the method. A miss has its best
    accuracy and the end of its run in brackets.
    """
    seconds = [curve.find_cost()[0] for curve in curves]
    if math.inf not in seconds:
        return f"{fmean(seconds):.1f} ({min(seconds):.1f} to {max(seconds):.1f})"
    parts = []
    for time, curve in zip(seconds, curves, strict=True):
        miss = f"missed ({max(curve.accuracy):.1%} in {curve.seconds[-1]:.0f} s)"
        parts.append(miss if time == math.inf else f"{time:.1f}")
    return ", ".join(parts)
