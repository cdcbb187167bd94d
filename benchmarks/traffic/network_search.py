"""The target of `network.py`, and the search for the settings that reach it soonest."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from benchmarks.accuracy.baselines import search_rate
from benchmarks.common.stored_results import Result
from benchmarks.traffic.network_fedavg import Curve
from hierfl.experiments.table_targets import find_lasting_start

SEARCHED_ROUNDS = (4, 12, 36)
"""The rounds among which a device's gradients are divided, which gives the local epochs."""

FIRST_RATE = 0.006


class SearchSpace(NamedTuple):
    """The numbers of rounds to try, and the rates; without rates, `search_rate` finds them."""

    rounds: Sequence[int] = SEARCHED_ROUNDS
    rates: Sequence[float] = ()


class TunedSettings(NamedTuple):
    """The number of rounds, and the learning rate of the first."""

    rounds: int
    lr: float


@dataclass(frozen=True)
class TargetScore:
    """The accuracy, or else the error, that a method must reach."""

    metric: str
    value: float

    @classmethod
    def from_vote(cls, vote: Result) -> TargetScore:
        """Derive the target from the vote's last score; its best one can be a lucky spike."""
        _, score = vote["curve"][-1]
        metric = vote["metric"]
        return cls(metric, score - 0.02 if metric == "accuracy" else 1.05 * score)

    def compute_gap(self, score: float) -> float:
        """Return by how much a score falls short: negative if it is better, infinite for NaN."""
        if math.isnan(score):
            return math.inf
        return self.value - score if self.metric == "accuracy" else score - self.value

    def count_bytes(self, curve: Curve) -> float:
        """Return the bytes from which a curve stays at the target; infinite if it ends short."""
        start = find_lasting_start([self.compute_gap(score) <= 0 for _, score in curve])
        return math.inf if start is None else curve[start][0]

    def rank_curve(self, curve: Curve) -> tuple[float, float]:
        """Return a key that sorts by the bytes to the target, then by the gap at the end."""
        return self.count_bytes(curve), self.compute_gap(curve[-1][1])


def search_settings(
    get_curve: Callable[[TunedSettings, int], Curve],
    targets: Mapping[int, TargetScore],
    space: SearchSpace,
) -> TunedSettings:
    """Return the cheapest settings with which every seed reaches its target.

    The first seed searches the rate for each number of rounds. Its cheapest run has often just
    reached the target by luck, so the other seeds must confirm it. If they confirm no settings,
    those with the first seed's best final score are returned.

    Args:
        get_curve: returns the curve of settings with a seed; it is asked repeatedly.
        targets: each seed's target.
        space: the settings to try.
    """
    first_seed, target = next(iter(targets.items()))
    tried: dict[TunedSettings, Curve] = {}

    def score_rate(rounds: int, lr: float) -> tuple[float, float]:
        settings = TunedSettings(rounds, lr)
        curve = tried[settings] = get_curve(settings, first_seed)
        # Rounds, not bytes: the bytes of a round differ by a few packets from run to run.
        by_round: Curve = [(number, score) for number, (_, score) in enumerate(curve)]
        needed, gap = target.rank_curve(by_round)
        return -needed, -gap

    lr = FIRST_RATE
    for rounds in space.rounds:
        score = partial(score_rate, rounds)
        lr = max(space.rates, key=score) if space.rates else search_rate(lr, score)
    for settings in sorted(tried, key=lambda candidate: target.rank_curve(tried[candidate])):
        if all(targets[seed].count_bytes(get_curve(settings, seed)) < math.inf for seed in targets):
            return settings
    return min(tried, key=lambda candidate: target.compute_gap(tried[candidate][-1][1]))
