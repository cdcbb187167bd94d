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
