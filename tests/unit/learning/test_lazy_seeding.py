"""An evaluation holds the global generators only if it draws from them."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from hierfl.learning.runtime.seeding import LazySeeding, seeded_rng


def call_seeded(function):
    with seeded_rng(7, user_code=True):
        return function()


def test_another_thread_draws_during_an_evaluation():
    seeding = LazySeeding(True, pytest.fail)
    with ThreadPoolExecutor(1) as pool:

        def evaluate():
            return pool.submit(call_seeded, random.random).result(timeout=30)

        assert seeding.call(lambda: call_seeded(evaluate)) == random.Random(7).random()


@pytest.mark.parametrize("draw", [random.random, np.random.normal, lambda: torch.rand(()).item()])
def test_an_evaluation_that_draws_is_seeded(draw):
    on_draw = Mock()
    seeding = LazySeeding(True, on_draw)
    assert [seeding.call(lambda: call_seeded(draw)) for _ in "12"] == [call_seeded(draw)] * 2
    on_draw.assert_called_once()


def draw_in_fork():
    with torch.random.fork_rng([]):
        return torch.rand(()).item()


def draw_and_restore():
    state = random.getstate()
    number = random.random()
    random.setstate(state)
    return number


@pytest.mark.parametrize(("draw", "warnings"), [(draw_in_fork, 1), (draw_and_restore, 1), (int, 0)])
def test_the_trial_sees_draws_that_are_undone(draw, warnings):
    on_draw = Mock()
    seeding = LazySeeding(True, on_draw)
    seeding.call_as_trial(lambda: call_seeded(draw))
    assert seeding.call(lambda: call_seeded(draw)) == call_seeded(draw)
    assert on_draw.call_count == warnings
