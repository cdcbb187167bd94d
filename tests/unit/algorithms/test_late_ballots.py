"""A late ballot stands for the steps since its device's last one, within bounds."""

import numpy as np
import pytest

from hierfl.algorithms.late_ballots import (
    MAX_HELD_WEIGHT,
    MAX_STEPS_PER_BALLOT,
    LateBallotWeights,
)

LONG_RUN = 10_000


def list_weights(rule, steps, arrivals, run_steps=LONG_RUN, abstentions=()):
    """Return the weights of device 1 in each step, beside a device that is always on time."""
    late = LateBallotWeights(rule)
    weights = []
    for step in range(1, steps + 1):
        late.add(0, b"fast")
        if step in arrivals:
            late.add(1, None if step in abstentions else b"slow")
        counted = late.close_step({0: 3, 1: 1}, run_steps)
        has_ballot = 1 in counted.held or (step in arrivals and step not in abstentions)
        weights.append(counted.weights.get(1, 0) if counted.weights else int(has_ballot))
        assert counted.weights.get(0, 1) == 1
        assert bool(weights[-1]) == has_ballot
    assert late.made_up_steps[1] == pytest.approx(sum(weights) - len({*arrivals} - {*abstentions}))
    return weights


def test_a_weighted_ballot_stands_for_the_steps_since_the_last_one():
    assert list_weights("weighted", 7, {3, 4, 7}) == [0, 0, 3, 1, 0, 0, 3]


def test_a_held_ballot_counts_in_each_step_and_makes_up_for_the_first_ones():
    assert list_weights("held", 7, {3, 7}) == [0, 0, 2, 2, 1, 1, 1]


def test_the_weight_grows_with_the_run():
    assert [list_weights("weighted", 3, {3}, steps)[2] for steps in (0, 30, 60, 90)] == [1, 2, 3, 3]


@pytest.mark.parametrize("rule", ["weighted", "held"])
@pytest.mark.parametrize("seed", range(20))
def test_no_timing_gives_a_device_more_than_one_weight_for_each_step(rule, seed):
    generator = np.random.default_rng(seed)
    arrivals = {*np.flatnonzero(generator.random(200) < generator.random() ** 3) + 1}
    weights = list_weights(rule, 200, arrivals)
    assert (np.cumsum(weights) <= np.arange(1, 201)).all()
    assert max(weights) <= (MAX_HELD_WEIGHT if rule == "held" else MAX_STEPS_PER_BALLOT)


def test_the_ballot_of_a_lost_device_is_not_held_for_ever():
    assert sum(list_weights("held", 200, {1})) == MAX_STEPS_PER_BALLOT


@pytest.mark.parametrize("rule", ["weighted", "held"])
def test_an_abstention_stands_for_the_steps_before_it(rule):
    assert list_weights(rule, 5, {1, 3, 4, 5}, abstentions={3})[2:] == [0, 1, 1]


def test_held_ballots_do_not_outweigh_the_new_ones():
    late = LateBallotWeights("held")
    late.add(0, b"small")
    late.add(1, b"large")
    late.close_step({0: 1, 1: 4}, LONG_RUN)
    late.add(0, b"small")
    assert late.close_step({0: 1, 1: 4}, LONG_RUN) == ({1: b"large"}, {0: 1, 1: 0.25})


def test_a_device_that_joins_owes_no_earlier_steps():
    late = LateBallotWeights("weighted")
    for _ in range(5):
        late.add(0, b"")
        late.close_step({0: 3}, LONG_RUN)
    late.add(0, b"")
    late.add(1, b"")
    assert late.close_step({0: 3, 1: 1}, LONG_RUN).weights == {}
