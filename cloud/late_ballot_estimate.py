"""Estimates how a round that has waited for all devices would go with `quorum.late: count`.

The estimate follows `LateBallotWaiter` for devices of constant speed. A step lasts until its quorum
and the devices within the grace have answered. A slower device begins a ballot whenever a step
opens and the device is free. A round's last step waits for all.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from hierfl.algorithms.base import LateBallotRule
from hierfl.algorithms.late_ballots import LateBallotWeights
from hierfl.cloud.round_work import RoundWork
from hierfl.membership.policy import compute_quorum_size, get_min_children
from hierfl.membership.quorum_waiter import LATE_BALLOT_GRACE, MAX_LATE_BALLOTS

MAX_WEIGHTED_ROUNDS = 20
"""Of a longer run, the weights of late ballots are worked out for this many rounds."""


@dataclass(frozen=True)
class LateRound:
    """The estimate for one round.

    Attributes:
        round_s: the seconds of the round.
        counted_shares: by device, the share of the steps in which a ballot of the device counts.
        periods: by device, the number of steps from one of its ballots to the next.
    """

    round_s: float
    counted_shares: Mapping[str, float]
    periods: Mapping[str, int]


def estimate_late_round(work: RoundWork, quorum: float, rounds: int) -> LateRound:
    """Estimate a round of the cloud with late ballots.

    Args:
        work: the round as it was.
        quorum: the value of `quorum.devices`.
        rounds: the number of the run's rounds.
    """
    config = work.config
    # The devices of one process answer together.
    compute_s = {
        name: process.compute_s for process in work.processes for name in process.batch_sizes
    }
    round_s = 0.0
    counted_shares: dict[str, float] = {}
    periods: dict[str, int] = {}
    for edge, members in config.tree.clusters.items():
        devices = [name for name in members if name in compute_s]
        if not devices:
            continue
        steps = work.steps[devices[0]]
        answer_s = {name: (compute_s[name] + work.other_s[name]) / steps for name in devices}
        needed = max(compute_quorum_size(quorum, len(devices)), get_min_children(config, edge) or 1)
        edge_rounds = steps // config.algorithm.edge_steps
        own = _estimate_edge_round(
            answer_s, needed, config.algorithm.edge_steps, rounds * edge_rounds
        )
        # A late device still receives every decision, so its link is not counted as less busy.
        busy_s = max(
            share * compute_s[name] + work.other_s[name]
            for name, share in own.counted_shares.items()
        )
        round_s = max(round_s, max(edge_rounds * own.round_s, busy_s) + work.path_s[edge])
        counted_shares |= own.counted_shares
        periods |= own.periods
    round_s = max(round_s, work.estimate_min_round_s(counted_shares))
    return LateRound(round_s, counted_shares, periods)


def estimate_min_heard_share(
    periods: Mapping[str, int],
    samples: Mapping[str, int],
    rule: LateBallotRule,
    steps: int,
    rounds: int,
) -> float:
    """Return the least share of a run's steps for which the ballots of an edge's device stand.

    Args:
        periods: `LateRound.periods` of the edge's devices.
        samples: the devices' numbers of samples.
        rule: how the algorithm weights a late ballot.
        steps: the number of steps in a round.
        rounds: the number of the edge's rounds in the run.

    >>> periods, samples = {"fast": 1, "slow": 5}, {"fast": 100, "slow": 100}
    >>> estimate_min_heard_share(periods, samples, "once", steps=15, rounds=40)
    0.2
    >>> round(estimate_min_heard_share(periods, samples, "weighted", steps=15, rounds=5), 2)
    0.47
    """
    voters = {position: samples[name] for position, name in enumerate(periods)}
    heard_steps = dict.fromkeys(voters, 0.0)
    chosen_rounds = min(rounds, MAX_WEIGHTED_ROUNDS)
    for index in range(chosen_rounds):
        earlier_steps = steps * int((index + 0.5) * rounds / chosen_rounds)
        weights = LateBallotWeights(rule)
        for step in range(1, steps + 1):
            for position, period in enumerate(periods.values()):
                if step % period == 0 or step == steps:
                    weights.add(position, b"")
                    heard_steps[position] += 1
            weights.close_step(voters, earlier_steps + step)
        for position, made_up_steps in weights.made_up_steps.items():
            heard_steps[position] += made_up_steps
    return min(heard_steps.values()) / (chosen_rounds * steps)


def _estimate_edge_round(
    answer_s: Mapping[str, float], needed: int, steps: int, rounds: int
) -> LateRound:
    """Estimate one round of one edge.

    Args:
        answer_s: by device, the seconds from a request until the ballot's arrival.
        needed: the number of ballots that make the quorum.
        steps: the number of steps in the round.
        rounds: the number of the edge's rounds in the run.

    >>> _estimate_edge_round({"a": 1, "b": 2.5}, needed=1, steps=10, rounds=1000)
    LateRound(round_s=11.5018, counted_shares={'a': 1.0, 'b': 0.4}, periods={'a': 1, 'b': 3})
    """
    quorum_s = max(sorted(answer_s.values())[:needed])
    graced_s = (1 + LATE_BALLOT_GRACE) * quorum_s
    step_s = max(seconds for seconds in answer_s.values() if seconds <= graced_s)
    steps_per_ballot = {name: math.ceil(seconds / step_s) for name, seconds in answer_s.items()}
    ballots = {name: math.ceil(steps / period) for name, period in steps_per_ballot.items()}
    round_s = max(
        (ballots[name] - 1) * steps_per_ballot[name] * step_s + seconds
        for name, seconds in answer_s.items()
    )
    if (longest_period := max(steps_per_ballot.values())) > 1:
        # At first, steps wait in vain for the slow devices.
        vain_steps = min(MAX_LATE_BALLOTS * longest_period / rounds, steps - 1)
        round_s += vain_steps * (graced_s - step_s)
    counted_shares = {name: count / steps for name, count in ballots.items()}
    return LateRound(round_s, counted_shares, steps_per_ballot)
