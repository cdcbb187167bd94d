"""The two rules of `algorithm.adapt_lr` for `ef-muon` and `ef-lion`.

A sign has no size, so the rate alone decides how far a weight moves. No constant suits all models,
and steps of full size on samples that are fitted only make a model sure of its errors. So devices
measure the first rate, and the cloud shortens the steps where the training loss collapses.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence
from functools import cache

MIN_RATE_SHARE = 1 / 16
MAX_RATE_SHARE = 1 / 8
"""The first rate lies between these shares of the best single step: a run takes hundreds of steps,
on other samples than those that chose the direction."""

MAX_DOUBLINGS = 14
"""A best step is at most this often doubled or halved from the first step that is tried."""

LOSS_FALL_FACTOR = 2.0
"""Steps keep their size until the loss is below its mean by this factor."""

MAX_COUNTED_LOSS = 2.0
"""A larger loss counts as this much in the mean. Guessing a class or a standardized target costs
about that much, so a fall from far above shows only that something is not scaled."""


def search_best_step(
    compute_loss: Callable[[float], float], loss_before: float, lr: float
) -> float | None:
    """Return a step whose loss is not above those of its half and its double.

    The search begins at a step that would confirm `lr`, so a usual model takes three losses.

    Args:
        compute_loss: returns the loss after a step of the given size.
        loss_before: the loss without a step.
        lr: the usual rate.

    Returns:
        `lr` times a power of two; None if no step lowers the loss.

    >>> search_best_step(lambda step: abs(step - 0.25), 0.25, 1.0)
    0.25
    """

    @cache
    def loss_at(doublings: int) -> float:
        loss = compute_loss(math.ldexp(lr, doublings))
        return loss if math.isfinite(loss) else math.inf

    first = doublings = round(-math.log2(MAX_RATE_SHARE))
    # Far beyond the best step the loss has no slope to follow, so first find a step that gains.
    while loss_at(doublings) >= loss_before:
        doublings -= 2
        if doublings < first - MAX_DOUBLINGS:
            return None
    direction = 1 if loss_at(doublings + 1) < loss_at(doublings) else -1
    while abs(doublings - first) < MAX_DOUBLINGS and (
        loss_at(doublings + direction) < loss_at(doublings)
    ):
        doublings += direction
    return math.ldexp(lr, doublings)


def choose_first_rate(lr: float, best_steps: Sequence[float]) -> float:
    """Return the rate nearest to `lr` that is a sixteenth to an eighth of the median best step.

    >>> [choose_first_rate(0.004, steps) for steps in ([0.032], [0.008, 0.008, 9.0], [1.024])]
    [0.004, 0.001, 0.064]
    """
    best = statistics.median_low(best_steps)
    rate = min(max(lr, MIN_RATE_SHARE * best), MAX_RATE_SHARE * best)
    # No honest search leads beyond these limits.
    return min(max(rate, math.ldexp(lr, -MAX_DOUBLINGS)), math.ldexp(lr, MAX_DOUBLINGS))


def compute_shrink_factor(last_loss: float, loss_sum: float, rounds: int) -> float:
    """Return the factor of the next round's rate: twice the last training loss over the mean one.

    The factor is at most 1, and at least a quarter over the number of the round. Those lower limits
    have no finite sum, so no run stands still. Losses that are negative or not reported give 1.

    Args:
        last_loss: the training loss of the last round.
        loss_sum: the sum of the finished rounds' training losses, each up to `MAX_COUNTED_LOSS`.
        rounds: the number of these rounds.

    >>> [compute_shrink_factor(loss, 9.0, 9) for loss in (0.75, 0.25, 0.0, -1.0)]
    [1.0, 0.5, 0.025, 1.0]
    """
    if last_loss < 0 or loss_sum <= 0:
        return 1.0
    factor = LOSS_FALL_FACTOR * last_loss * rounds / loss_sum
    return min(1.0, max(factor, 1 / (4 * (rounds + 1))))
