"""Chooses batch sizes with which unequal devices answer at about the same time.

A step waits for the slowest device, so that device gets fewer samples. This adds noise, and the
faster devices make up for it with more samples, in the time for which they would wait. The result
is the shortest round whose mean gradient is no noisier than before: the sum of weight² / batch size
over the devices, which is proportional to the variance of their weighted mean, does not grow.

A run shows each device's time at only one batch size, and a part of that time does not depend on
the batch. So the two directions are estimated differently. A smaller batch keeps a fixed part, as
the demo's CNN does. A larger batch is assumed to take proportionally longer, which is the worst
case, so that a fast device does not become the slowest whatever the fixed part is.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

FIXED_SAMPLES = 28
"""The fixed part of a gradient's time, in samples: 8 samples cost 60% of 32 with the demo's CNN."""

MIN_BATCH_SIZE = 8
"""No batch is reduced below this size, which saves little time and harms BatchNorm."""

GROWTH_FACTORS = (1, 1.5, 2, 3, 4)
"""Few factors give like devices the same size. The last one limits the growth of their memory."""

BISECTIONS = 20


@dataclass(frozen=True)
class ProcessWork:
    """What one process of devices spends in a round of the cloud; its devices compute in turn.

    Attributes:
        batch_sizes: the present batch size of each of the process's devices, by name.
        compute_s: the seconds for all gradients of these devices; above 0.
        other_s: the seconds on the links and at the parents, which no batch size changes.
        fixed_samples: the fixed part of a gradient's time, in samples; may be infinite.
        steps: the number of steps in the round.
    """

    batch_sizes: Mapping[str, int]
    compute_s: float
    other_s: float = 0.0
    fixed_samples: float = FIXED_SAMPLES
    steps: int = 1

    @property
    def step_s(self) -> float:
        """The seconds for which the process computes in a step."""
        return self.compute_s / self.steps

    def estimate_time_factor(self, batch_sizes: Mapping[str, int]) -> float:
        """Return the factor by which other batch sizes are expected to change `compute_s`."""
        return max(
            1 + (batch_sizes[name] - size) / (size + self.fixed_samples)
            for name, size in self.batch_sizes.items()
        )

    def fit_batch_sizes(self, round_s: float) -> dict[str, int] | None:
        """Return the largest batch sizes that fit into a round; None if the smallest do not."""
        factor = (round_s - self.other_s) / self.compute_s
        if factor >= 1:
            growth = max(growth for growth in GROWTH_FACTORS if growth <= factor)
            return {name: int(size * growth) for name, size in self.batch_sizes.items()}
        fitted = {
            name: size - (1 - factor) * (size + self.fixed_samples)
            for name, size in self.batch_sizes.items()
        }
        if min(fitted.values()) < MIN_BATCH_SIZE:
            return None
        return {name: math.floor(size) for name, size in fitted.items()}


def balance_batch_sizes(
    processes: Sequence[ProcessWork],
    weights: Mapping[str, float],
    samples: Mapping[str, int],
    min_share: float = 0.0,
) -> dict[str, int]:
    """Return each device's batch size for the shortest round that has no more noise than now.

    Args:
        processes: the work of all devices.
        weights: each device's weight in the mean gradient.
        samples: each device's number of samples, which limits its batch.
        min_share: the share of its present size below which no batch is reduced.

    >>> times = {"fast": 0.02, "usual-0": 0.05, "usual-1": 0.05, "slow": 0.16}
    >>> processes = [ProcessWork({name: 32}, times[name]) for name in times]
    >>> balance_batch_sizes(processes, dict.fromkeys(times, 0.25), dict.fromkeys(times, 1000))
    {'fast': 128, 'usual-0': 64, 'usual-1': 64, 'slow': 12}
    """
    best = {name: size for work in processes for name, size in work.batch_sizes.items()}
    max_noise = _sum_noise(best, weights)
    min_sizes = {name: min_share * size for name, size in best.items()}
    too_short_s = 0.0
    enough_s = max(work.compute_s + work.other_s for work in processes)
    for _ in range(BISECTIONS):
        round_s = (too_short_s + enough_s) / 2
        sizes = _fit_all_batch_sizes(processes, round_s, samples)
        if (
            sizes is not None
            and all(size >= min_sizes[name] for name, size in sizes.items())
            and _sum_noise(sizes, weights) <= max_noise
        ):
            best = sizes
            enough_s = round_s
        else:
            too_short_s = round_s
    return best


def _fit_all_batch_sizes(
    processes: Sequence[ProcessWork], round_s: float, samples: Mapping[str, int]
) -> dict[str, int] | None:
    sizes: dict[str, int] = {}
    for work in processes:
        fitted = work.fit_batch_sizes(round_s)
        if fitted is None:
            return None
        sizes |= {name: min(size, samples[name]) for name, size in fitted.items()}
    return sizes


def _sum_noise(batch_sizes: Mapping[str, int], weights: Mapping[str, float]) -> float:
    return math.fsum(weights[name] ** 2 / size for name, size in batch_sizes.items())
