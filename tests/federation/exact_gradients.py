"""Three toy devices with gradients without noise, so that a result has a known answer."""

from __future__ import annotations

import math

import numpy as np

from tests.federation.toy import toy

LR = 0.05
TARGETS = {"east-0": 1.0, "east-1": -0.5, "east-2": 2.0}
EXACT = [
    "edges=[{name: east, devices: 3}]",
    "algorithm.schedule=constant",
    f"algorithm.lr={LR}",
    "algorithm.edge_steps=2",
    "downlink.codec=float32",
    "uplink.codec=float32",
]
ADAM = "algorithm.options.local_optimizer=adam"
RIDGE = np.mean([*TARGETS.values()]) / (1 + 0.5)


def make_exact_toy(sets, is_unlabelled=lambda call: False, **keywords):
    """Return a federation with exact gradients, or with NaN and 0 for a batch without labels."""
    federation = toy([*EXACT, *sets], targets=TARGETS, **keywords)
    for trainer in federation.trainers.values():

        def compute_gradient(generator, trainer=trainer):
            trainer.calls += 1
            if is_unlabelled(trainer.calls):
                trainer.model.gradient[:] = 0
                return math.nan
            trainer.model.gradient[:] = trainer.model.weights - trainer.target
            return 7.0

        trainer.compute_gradient = compute_gradient
    return federation


def train(sets, **keywords):
    federation = make_exact_toy(sets, **keywords)
    federation.run()
    return federation


TURNS = ({"east-0"}, {"east-0"}, {"east-1"}, {"east-2"}, {"east-0"}, {"east-1"})


def take_turns(round, **_):
    return [*TURNS[round - 1]]


IN_TURNS = [f"algorithm.selection={__name__}:take_turns", f"algorithm.rounds={len(TURNS)}"]
