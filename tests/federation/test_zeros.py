"""Weights without a gradient: words that no device has, dead units, masked weights.

They are not to move, and a device without a gradient is not to outvote one that has a gradient.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.numerics.layout import Layout
from tests.federation.toy import ToyTrainer, toy

WORDS = Layout(("words",), ((40, 8),))
NOBODY, ONE, ALL = (slice(8 * a, 8 * b) for a, b in ((10, 40), (5, 10), (0, 5)))
"""The words that no device has, that only the device east-1 has, and that all have."""

ROUNDS, STEPS = 8, 5


def only(trainer: ToyTrainer, has_one: bool) -> Callable[[np.random.Generator], float]:
    """Return the trainer's gradient, with exact zeros for the words that the device lacks."""
    complete = trainer.compute_gradient

    def gradient(generator: np.random.Generator) -> float:
        loss = complete(generator)
        trainer.model.gradient[NOBODY] = 0
        if not has_one:
            trainer.model.gradient[ONE] = 0
        return loss

    return gradient


def trained(*sets: str) -> np.ndarray:
    """Return how far the weights of a federation move in a run, in units of lr."""
    keys = [f"algorithm.rounds={ROUNDS}", f"algorithm.edge_steps={STEPS}", *sets]
    names = [f"{edge}-{i}" for edge in ("east", "west") for i in range(5)]
    federation = toy(keys, targets=dict.fromkeys(names, 9.0), layout=WORDS)
    for name, trainer in federation.trainers.items():
        vars(trainer)["compute_gradient"] = only(trainer, name == "east-1")
    start = federation.strategy.base.copy()
    federation.run()
    moved: np.ndarray = (federation.strategy.base - start) / federation.config.algorithm.lr
    return moved


@pytest.mark.some(1)
@pytest.mark.parametrize("name", BUILT_IN_ALGORITHMS)
def test_only_what_has_a_gradient_moves(name: str) -> None:
    moved = trained(f"algorithm.name={name}", "edges=[{name: east, devices: 3}]")
    usual = moved[ALL].mean()
    assert np.abs(moved[NOBODY]).max() < 0.2 * usual
    assert np.abs(moved[NOBODY].mean()) < 0.01 * usual
    assert moved[ONE].mean() > 0.05 * usual


@pytest.mark.some(4)
@pytest.mark.parametrize(
    ("devices", "key", "most"),
    [
        (2, "tie=random", 0.6),
        (2, "tie=keep", 0.6),
        (4, "tie=zero", 0.6),
        (3, "momentum=0", 0.6),
        (5, "participation=0.8", 0.6),
    ],
)
def test_one_device_decides_where_the_others_have_no_gradient(
    devices: int, key: str, most: float
) -> None:
    edges = f"edges=[{{name: east, devices: {devices}}}, {{name: west, devices: {devices}}}]"
    moved = trained(edges, "downlink.codec=float32", f"algorithm.{key}")
    assert np.abs(moved[NOBODY]).max() <= most
    assert np.abs(moved[NOBODY].mean()) < 0.05
    assert moved[ONE].mean() > 0.1 * moved[ALL].mean()
