"""The one-bit downlink stays stable if the clusters converge within each round."""

from __future__ import annotations

import numpy as np
import pytest

from tests.federation.toy import toy

ROUNDS = 12
CONVERGING = (
    "algorithm={name: hier-sgd, lr: 0.1, momentum: 0, schedule: constant, edge_steps: 60}",
    f"algorithm.rounds={ROUNDS}",
    "edges=[{name: east, devices: 1}]",
    "downlink.codec=sign",
)
REGION = "edges=[{name: north, rounds: 6, edges: [{name: east, devices: 1}]}]"


@pytest.mark.parametrize(
    "sets",
    [
        [],
        ["algorithm.edge_steps=10", REGION],
        [
            "algorithm.name=hier-fedavg",
            "algorithm.edge_steps=2",
            "algorithm.options.local_steps=30",
        ],
    ],
    ids=["steps", "a region's rounds", "local steps"],
)
def test_the_global_model_approaches_the_optimum(sets):
    """Each round's change leads to the optimum, so the residual could only lead away from it."""
    federation = toy([*CONVERGING, *sets])
    federation.strategy.rounds.tree = federation.config.tree
    (trainer,) = federation.trainers.values()
    optimum = np.random.default_rng(0).standard_normal(trainer.model.layout.d, np.float32)

    def compute_gradient(generator):
        trainer.model.gradient[:] = trainer.model.weights - optimum
        return 1.0

    trainer.compute_gradient = compute_gradient
    first_error = np.linalg.norm(federation.strategy.base - optimum)
    federation.run()
    # Without any residual, signs leave 0.6 of a normal vector's error in each round.
    assert np.linalg.norm(federation.strategy.base - optimum) < 0.85**ROUNDS * first_error
