"""The search for the best step, and the factor by which steps shrink."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hierfl.algorithms.adaptive_rate import (
    choose_first_rate,
    compute_shrink_factor,
    search_best_step,
)

LR = 0.004


def search_parabola(lowest):
    """Return the step that is found on a parabola, and the steps that were tried."""
    tried = []

    def compute_loss(step):
        tried.append(step)
        return (step - lowest) ** 2

    return search_best_step(compute_loss, lowest**2, LR), tried


@given(st.floats(-9, 15))
def test_the_search_finds_what_trying_all_steps_finds(doublings):
    lowest = LR * 2**doublings
    found, tried = search_parabola(lowest)
    assert abs(found - lowest) == min(abs(LR * 2**power - lowest) for power in range(-20, 20))
    assert len(tried) == len(set(tried)) <= 4 + abs(doublings - 3)


@pytest.mark.parametrize("lowest", [8 * LR, 16 * LR])
def test_a_usual_model_takes_three_losses_and_keeps_the_usual_rate(lowest):
    found, tried = search_parabola(lowest)
    assert len(tried) == 3
    assert choose_first_rate(LR, [found]) == LR


@pytest.mark.parametrize("far_loss", [5.0, math.inf, math.nan])
def test_the_search_leaves_a_region_without_a_slope(far_loss):
    def compute_loss(step):
        return far_loss if step > LR / 4 else abs(step / (LR / 16) - 1)

    assert search_best_step(compute_loss, 1.0, LR) == LR / 16


def test_the_search_ends_if_each_step_or_no_step_gains():
    assert search_best_step(lambda step: 1 + step, 1.0, LR) is None
    assert search_best_step(lambda step: -step, 0.0, LR) == 8 * LR * 2**14


def test_a_minority_cannot_move_the_rate():
    assert choose_first_rate(LR, [1e9, 8 * LR, 8 * LR, 8 * LR, 1e-9]) == LR


@given(st.lists(st.floats(-2, 2), min_size=1, max_size=30))
def test_a_rate_never_grows_and_never_vanishes(losses):
    factor = compute_shrink_factor(losses[-1], sum(losses), len(losses))
    assert 0.25 / (len(losses) + 1) <= factor <= 1
