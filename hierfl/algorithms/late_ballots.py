"""Gives a slow device's data their full weight, although it has a ballot only in some steps.

With `quorum.late: count`, a device that is three times slower votes in a third of the steps. If
each ballot counted once, the model would fit that device's data with a third of their weight,
however long the run is. So a ballot stands for all steps since its device's last one. A round's
last step waits for all devices, so each device's weights add up to the round's number of steps.

An algorithm's `EdgeRound.late_ballot_rule` says how:

    weighted    the ballot is multiplied by that number of steps
    held        the ballot counts again in each step until the next one arrives, and twice until the
                steps before the round's first ballot are made up for. This is for steps that are
                proportional to the ballots, where one heavy ballot would overshoot. Old gradients
                must not outweigh new ones, or they would make the model oscillate, so the added
                weight is at most that of the step's new ballots
    once        the algorithm cannot weight a ballot, and the run's result warns of unheard data.
                A ballot of local steps is such a one: it already leads most of the way to its
                device's optimum

The edge counts the steps, so a device gains nothing by delaying its ballots. The weights depend
only on which ballots have counted in which steps of the round, so a replay has the same ones.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from hierfl.algorithms.base import LateBallotRule

MAX_STEPS_PER_BALLOT = 32
"""No ballot stands for more steps, so that a device that was away cannot jolt the model."""

MAX_HELD_WEIGHT = 2
"""The largest weight of a held ballot in one step."""


STEPS_PER_ADDED_WEIGHT = 30
"""A weighted ballot may stand for one more step with each this many steps of the run.

Gradients are large and change fast in the first steps, so a heavy, stale ballot harms most there.
"""


class StepBallots(NamedTuple):
    """What a step counts besides the ballots that have arrived in it.

    Attributes:
        held: the earlier ballots that count again, by the device's position.
        weights: see `Step.ballot_weights`.
    """

    held: dict[int, bytes]
    weights: dict[int, float]


class LateBallotWeights:
    """Counts the steps that each device has missed in a round, and weights its ballots.

    Args:
        rule: the algorithm's rule.

    Attributes:
        made_up_steps: by position, the steps for which a device's ballots have stood, apart from
            the steps in which they arrived.

    >>> late = LateBallotWeights("weighted")
    >>> late.add(0, b"fast")
    >>> late.close_step({0: 5, 1: 5}, run_steps=100).weights
    {0: 1, 1: 0}
    >>> late.add(0, b"fast"), late.add(1, b"slow")
    (None, None)
    >>> late.close_step({0: 5, 1: 5}, run_steps=101).weights
    {0: 1, 1: 2}
    """

    def __init__(self, rule: LateBallotRule) -> None:
        self.made_up_steps = defaultdict[int, float](float)
        self._rule = rule
        self._arrived: dict[int, bytes | None] = {}
        self._owed_steps = defaultdict[int, float](float)  # for which no ballot has stood yet
        self._held: dict[int, tuple[bytes, int]] = {}  # with the last step in which each may count
        self._step = 0

    def add(self, device: int, ballot: bytes | None) -> None:
        """Note a device's accepted ballot in the open step; None: the device has abstained."""
        self._arrived[device] = ballot

    def close_step(self, voters: Mapping[int, int], run_steps: int) -> StepBallots:
        """Return the held ballots and the weights of the open step, and open the next one.

        Args:
            voters: the samples of each device that takes part in the round at present, by position.
            run_steps: the number of the run's steps so far.
        """
        arrived, self._arrived = self._arrived, {}
        if self._rule == "once":
            return StepBallots({}, {})
        self._step += 1
        limit = MAX_HELD_WEIGHT if self._rule == "held" else 1 + run_steps / STEPS_PER_ADDED_WEIGHT
        held = {}
        weights: dict[int, float] = {}
        for device in voters:
            owed_steps = min(self._owed_steps.pop(device, 0) + 1, MAX_STEPS_PER_BALLOT)
            if device in arrived:
                self._held.pop(device, None)
                if (ballot := arrived[device]) is None:
                    continue  # the others make up for an abstention, as in a run that waits
                if self._rule == "held":
                    self._held[device] = ballot, self._step + MAX_STEPS_PER_BALLOT - 1
            elif device in self._held and self._step <= self._held[device][1]:
                held[device] = self._held[device][0]
            self._owed_steps[device] = owed_steps
            weights[device] = min(owed_steps, limit) if device in arrived or device in held else 0
        if self._rule == "held":
            weights = _limit_added_weights(weights, arrived.keys() & weights.keys(), voters)
        for device, weight in weights.items():
            self._owed_steps[device] -= weight
            self.made_up_steps[device] += weight - (device in arrived)
        if all(weight == 1 for weight in weights.values()):
            return StepBallots(held, {})
        return StepBallots(held, weights)


def _limit_added_weights(
    weights: dict[int, float], arrived: Collection[int], samples: Mapping[int, int]
) -> dict[int, float]:
    """Lower what the weights add to the ballots that have arrived, to these ballots' samples."""
    added = {device: weight - (device in arrived) for device, weight in weights.items()}
    added_samples = sum(weight * samples[device] for device, weight in added.items())
    new_samples = sum(samples[device] for device in arrived)
    if added_samples <= new_samples:
        return weights
    factor = new_samples / added_samples
    return {device: (device in arrived) + factor * weight for device, weight in added.items()}
