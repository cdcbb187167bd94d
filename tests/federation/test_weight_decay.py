"""Weight decay shrinks the weights as PyTorch's AdamW does."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import LocalSteps
from tests.federation.weight_changes import BIAS, RATES, START, moved

LOCAL = [name for name, kind in BUILT_IN_ALGORITHMS.items() if issubclass(kind, LocalSteps)]


def measure_decay(*sets):
    sets = (*sets, "algorithm.edge_steps=3", RATES)
    return moved(*sets, "algorithm.weight_decay=2") - moved(*sets)


def shrink_with_adamw(lr, steps):
    weights = torch.ones(1, requires_grad=True)
    weights.grad = torch.zeros(1)
    optimizer = torch.optim.AdamW([weights], lr=lr, weight_decay=2)
    for _ in range(steps):
        optimizer.step()
    return weights.item() - 1


@pytest.mark.some(2)
@pytest.mark.parametrize("name", LOCAL)
def test_each_local_step_decays_the_weights(name):
    expected = shrink_with_adamw(0.01, 3 * 20) * START
    expected[BIAS] = shrink_with_adamw(0.03, 3 * 20) * START[BIAS]
    decay = measure_decay(f"algorithm.name={name}", "algorithm.options.local_steps=20")
    np.testing.assert_allclose(decay, expected, atol=2e-5)
