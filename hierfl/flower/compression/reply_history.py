"""What a server learns from replies: how finely nodes must round, and what noise is left.

Nodes that disagree send large updates for ever, although their mean has settled. So the server
limits their step by how far that mean has lately moved. Rounding noise moves the mean too, but
by only a tenth of a step, even if the strategy takes a single reply. So the limit falls to zero
when training converges.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass
from statistics import median_low

import numpy as np

from hierfl.flower.compression.arrays import (
    Floats,
    compute_rms,
    compute_spread,
    read_floats,
    take_sample,
)
from hierfl.flower.compression.sensitivity import ERROR_PER_SPREAD, STEP_PER_ERROR, Sensitivity
from hierfl.flower.compression.steps import MIN_RELATIVE_STEP
from hierfl.flower.compression.versions import SentArray

STEP_PER_MOVEMENT = 5.0
"""The largest step, relative to the standard deviation of the recent movement."""

MIN_STEP_PER_DRIFT = 1 / 5
"""Sensitive nodes need no finer step than this share of the movement that the last change does not
explain. A model that is still under way gains nothing from more bits."""

DECAY = 3 / 4
"""The factor by which an earlier change counts less in a movement with each round.

A movement is the sum of all changes, each with this decay. The movement's moving average, with the
same decay, keeps a steady drift and little of the noise.
"""

MODEST_STEP_PER_CHANGE = 1.25
"""The `modest_step` of `Sensitivity.limit_step_by_spread` for an array of a reply.

The step is relative to the last change of the replies' mean.
"""

STEP_PER_UPDATE = 1.0
"""The largest step, relative to a typical update, unless the next model is the replies' mean.
Errors cancel only in a mean: the median of coarse updates, mostly zeros, would hardly move."""

MEAN_TOLERANCE = 0.1
"""A model counts as the replies' mean if they differ by less than this share of the mean update."""

MIN_COSINE = 1 / 3
"""From this cosine on, a model's change counts as a step along the replies."""

SAMPLE_SIZE = 1024


@dataclass(frozen=True)
class ArrayReply:
    """An array of one reply.

    Attributes:
        values: the array as the strategy gets it.
        sent: the request's array of the same shape to which it belongs.
        error: the root mean square of its rounding error.
        weight: the node's number of examples.
        payload: equal for the replies that have the same mean of an edge, and so the same error.
    """

    values: Floats
    sent: SentArray
    error: float
    weight: float
    payload: Hashable


class ReplyHistory:
    """Follows one array of the replies from round to round, by a sample of its values.

    Attributes:
        max_step: the limit for the nodes' next step; None before the first round has ended.
        noise: the rounding noise in the last round's mean, relative to the spread of the values.
    """

    def __init__(self) -> None:
        self.max_step: float | None = None
        self.noise = 0.0
        self._round = RoundSums()
        self._error = 0.0
        self._last_means: Floats | None = None
        self._updates: Floats | float = 0.0
        self._movements: Floats | float = 0.0
        self._averages: Floats | None = None  # the moving averages of `RoundSums.samples`

    def add(self, reply: ArrayReply) -> None:
        """Count an array in the present round."""
        self._round.add(reply)

    @np.errstate(over="ignore", invalid="ignore")
    def close_round(self, next_model: SentArray | None) -> None:
        """Calculate `max_step` and `noise`, if there were replies since the last call.

        Args:
            next_model: the array in the same place of the next request, if there is one.
        """
        sums = self._round
        if sums.weight:
            self._round = RoundSums()
            self._learn_from_round(sums, next_model)

    def _learn_from_round(self, sums: RoundSums, next_model: SentArray | None) -> None:
        means = sums.samples / sums.weight
        sensitivity = sums.sensitivity
        if next_model is not None and next_model.rounded is not None:
            sensitivity = next_model.sensitivity
        last = means[[1, 1]] if self._last_means is None else self._last_means
        self._last_means = means
        change = compute_rms(means[0] - last[0])
        movement = self._measure_movement(means)
        rate = self._measure_rate(means, last)
        # The model's standard deviation, in the units of the replies.
        spread = compute_spread(means[1]) / rate if rate else max(map(compute_spread, means))
        step = sensitivity.limit_step_by_spread(spread, MODEST_STEP_PER_CHANGE * change)
        step = max(step, MIN_STEP_PER_DRIFT * (compute_rms(movement) - change))
        if sums.has_distant_reply and not rate:
            # Such a reply is not added to the model, so its errors neither cancel nor show.
            step = STEP_PER_ERROR * ERROR_PER_SPREAD * spread
        step = min(step, STEP_PER_MOVEMENT * compute_spread(movement))
        if sums.update_sizes and not _is_mean(next_model, means):
            step = min(step, STEP_PER_UPDATE * median_low(sums.update_sizes))
        self.max_step = max(step, MIN_RELATIVE_STEP * spread)
        # A node sends its last error again, although training may have removed that already.
        repeated = min(abs(sensitivity.slope), 1.0) * self._error
        self._error = sums.compute_error_of_mean()
        self.noise = math.hypot(self._error, repeated) / spread if spread else 0.0

    def _measure_movement(self, means: Floats) -> Floats:
        """Return the least movement of the updates' sum, the replies and the model.

        Each of the three can be the only one that settles: the updates' sum with momentum at the
        server, the replies if they are statistics, and the model with a median that ignores wild
        replies.
        """
        replies, model = means
        is_first = self._averages is None
        self._updates = DECAY * self._updates + (replies - model)
        differences = means - (means if self._averages is None else self._averages)
        self._averages = means - DECAY * differences
        latest = np.vstack([self._updates, differences])
        self._movements = smoothed = DECAY * self._movements + (1 - DECAY) * latest
        movements: list[Floats] = [smoothed[0], (1 - DECAY) * replies if is_first else smoothed[1]]
        if self._becomes_model() and smoothed[2].any():  # or the model may have other units
            movements.append(smoothed[2])
        return min(movements, key=compute_rms)

    def _measure_rate(self, means: Floats, last_means: Floats) -> float:
        """Return how far the model has moved along the last replies, as along gradients; else 0."""
        moved = means[1] - last_means[1]
        sizes = compute_rms(moved), compute_rms(last_means[0])
        is_along = 0 < MIN_COSINE * math.prod(sizes) < abs(np.mean(moved * last_means[0]))
        return sizes[0] / sizes[1] if is_along and not self._becomes_model() else 0.0

    def _becomes_model(self) -> bool:
        """Return whether the mean of the replies has lately been as near the model as near zero."""
        assert self._averages is not None
        replies, model = self._averages
        return compute_rms(replies - model) <= compute_rms(replies)


def _is_mean(array: SentArray | None, means: Floats) -> bool:
    values = None if array is None else read_floats(array.original)
    replies, model = means
    if values is None or (sample := take_sample(values, SAMPLE_SIZE)).size != replies.size:
        return False
    return compute_rms(sample - replies) < MEAN_TOLERANCE * compute_rms(replies - model)


class RoundSums:
    """The weighted sums over the replies of one round."""

    def __init__(self) -> None:
        self.samples: Floats = np.zeros((2, 1))  # of the replies, and of the arrays that were sent
        self.weight = 0.0
        self.update_sizes: list[float] = []
        self.has_distant_reply = False  # whether one is no nearer to the model than to zero
        self.sensitivity = Sensitivity()
        self._weights: dict[bytes, float] = defaultdict(float)  # by the version that was sent
        self._errors: dict[tuple[bytes, Hashable], float] = defaultdict(float)

    def add(self, reply: ArrayReply) -> None:
        """Count an array, unless it is not finite."""
        sent = read_floats(reply.sent.original)
        assert sent is not None
        samples = np.array(
            [take_sample(values, SAMPLE_SIZE) for values in (reply.values, sent)], float
        )
        if not math.isfinite(compute_rms(samples)):
            return
        self.samples = self.samples + reply.weight * samples
        self.weight += reply.weight
        if distance := compute_rms(samples[0] - samples[1]):
            self.update_sizes.append(distance)
        self.has_distant_reply |= distance >= compute_rms(samples[0])
        self.sensitivity = reply.sent.sensitivity
        self._weights[reply.sent.version] += reply.weight
        self._errors[reply.sent.version, reply.payload] += reply.weight * reply.error

    def compute_error_of_mean(self) -> float:
        """Return the typical error in the mean over the nodes that got the same model."""
        shares = [error / self._weights[version] for (version, _), error in self._errors.items()]
        return math.hypot(*shares) / math.sqrt(len(self._weights))
