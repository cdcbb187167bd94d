"""Measures how training changes the matrix and the bias of the toy model."""

from __future__ import annotations

import numpy as np

from tests.federation.toy import LAYOUT, Toy, ToyModel, toy

START = ToyModel(LAYOUT).weights
MATRIX, BIAS = LAYOUT.slices
RATES = "algorithm.lr_factors={bi*: 3}"


def trained(*sets: str) -> Toy:
    federation = toy(sets)
    federation.run()
    return federation


def moved(*sets: str) -> np.ndarray:
    """Return what one step, sent exactly, changes."""
    single_step = ["algorithm.rounds=1", "algorithm.edge_steps=1", "algorithm.lr=0.01"]
    return trained(*single_step, "downlink.codec=float32", *sets).strategy.base - START
