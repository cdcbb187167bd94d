"""When the network benchmark counts a target as reached, and how it tunes and trains FedAvg."""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.traffic.network import format_cell
from benchmarks.traffic.network_fedavg import AdamClient
from benchmarks.traffic.network_search import SearchSpace, TargetScore, search_settings
from hierfl.config import load_config
from hierfl.planning.plan import resolve_config

ACCURACY = TargetScore("accuracy", 0.8)


@pytest.mark.parametrize(
    ("target", "scores", "size"),
    [
        (ACCURACY, [0.5, 0.9, 0.7, 0.8, 0.85], 400),
        (ACCURACY, [0.8, 0.9], 100),
        (ACCURACY, [0.5, 0.9, 0.7], math.inf),
        (ACCURACY, [0.9, math.nan], math.inf),
        (TargetScore("mae", 6.0), [9.0, 5.0, 7.0, 6.0, 5.5], 400),
    ],
)
def test_a_target_is_reached_when_the_score_stays_there(target, scores, size):
    curve = [(100 * number, score) for number, score in enumerate(scores, 1)]
    assert target.count_bytes(curve) == size


def test_a_spike_of_the_vote_does_not_set_the_target():
    vote = {"metric": "accuracy", "curve": [(100, 0.9), (200, 0.7), (300, 0.75)]}
    assert TargetScore.from_vote(vote).value == pytest.approx(0.73)


def test_tuning_prefers_a_score_that_stays_to_an_early_spike():
    spike = [(100, 0.9), (200, 0.7)]
    close = [(100, 0.5), (200, 0.79)]
    steady = [(500, 0.5), (1000, 0.8)]
    assert sorted([spike, close, steady], key=ACCURACY.rank_curve) == [steady, close, spike]


def make_curve(settings, best_score):
    """A run that jumps at its end, to a score that is best at the rate 0.048."""
    score = best_score - 0.01 * abs(math.log2(settings.lr / 0.048))
    scores = [0.1] * (settings.rounds - 1) + [score]
    return [(100 * number, score) for number, score in enumerate(scores, 1)]


def test_the_search_rejects_settings_with_which_a_later_seed_misses():
    def get_curve(settings, seed):
        return make_curve(settings, 0.7 if (settings.rounds, seed) == (4, 2) else 0.85)

    assert search_settings(get_curve, dict.fromkeys([0, 1], ACCURACY), SearchSpace()) == (4, 0.048)
    assert search_settings(get_curve, dict.fromkeys([0, 1, 2], ACCURACY), SearchSpace()) == (
        12,
        0.048,
    )


def test_a_search_that_never_reaches_the_target_returns_the_closest_settings():
    def get_curve(settings, seed):
        return make_curve(settings, {4: math.nan, 12: 0.7, 36: 0.6}[settings.rounds])

    assert search_settings(get_curve, {0: ACCURACY}, SearchSpace()) == (12, 0.048)
    assert search_settings(get_curve, {0: ACCURACY}, SearchSpace([36], [0.001, 0.01])) == (36, 0.01)


def test_a_cell_does_not_hide_a_seed_that_misses():
    early, late, never = (
        {"curve": [(1000, first), (3000, last)]}
        for first, last in [(0.8, 0.9), (0.5, 0.9), (0.5, 0.6)]
    )
    assert format_cell([early, late], [ACCURACY] * 2) == "2 (1 to 3)"
    assert format_cell([early, late, never], [ACCURACY] * 3) == "1 missed: 0.8 after 3"


def test_fedavg_follows_the_cosine_schedule():
    """With a constant gradient, each step of Adam is as long as the rate."""
    algorithm = "{name: ef-fedavg, lr: 0.1, rounds: 4, options: {local_steps: 3}}"
    config = resolve_config(load_config(None, [f"algorithm={algorithm}"]))
    weights, gradient = np.ones((2, 1), np.float32)
    model = SimpleNamespace(weights=weights, gradient=gradient, buffers=list, set_buffers=list)
    trainer = SimpleNamespace(model=model, examples=1, compute_gradient=lambda draws: None)
    client = AdamClient(trainer, config, 0)
    for done in range(4):
        client.fit([0, []], {"round": done + 1})
        rate = 0.1 * (1 + math.cos(math.pi * done / 4)) / 2
        assert weights[0] == pytest.approx(-3 * rate, rel=1e-4)
