"""A personal layer that sees a dozen samples is as good as in plain PyTorch, and no better.

A share is one device's part of a partitioned data set. A model of the pooled data is no reference
for so small a share, because a personal layer never learns from the other shares.
"""

from __future__ import annotations

import copy
from contextlib import ExitStack

import numpy as np
import pytest
import torch
from torch import nn

from tests.support.suite.expected_warnings import (
    NO_TIME_COLUMN,
    WORSE_THAN_LAST_MODEL,
    allow_warnings,
)
from tests.truth.answers import get_model_for, predict_with_command
from tests.truth.features import make_plain_case, parse_choices
from tests.truth.federation import Launchers, train
from tests.truth.problems import CLASS_SHARES, NEW, ROWS, SHARED, Problem
from tests.truth.properties import MAX_NOTATION_GAP, MAX_QUALITY_GAP

CHOICES = parse_choices(
    "window=on partition=function missing=drop personal=on repeat=on mobility=on privacy=secure-sum"
)
"""A secure sum with mobility needs six devices; `window` and `missing` leave them 67 samples."""

STEPS = 160
"""The steps of the two runs of `repeat`."""

Samples = tuple[torch.Tensor, torch.Tensor]
"""Flat windows [n, 18] and their classes [n]."""


def cut_samples(problem: Problem, name: str, last_rows: np.ndarray) -> Samples:
    """Return the windows that end at some rows of a log, scaled like the shared log."""
    log = problem.logs[name]
    shared = problem.logs[SHARED].values
    values = (log.values - shared.mean(0)) / shared.std(0)
    windows = values[last_rows[:, None] + np.arange(1 - problem.window, 1)]
    classes = log.targets[last_rows + problem.horizon]
    return torch.tensor(windows).flatten(1).float(), torch.tensor(classes)


def measure_plain_vote(shares: list[Samples], new: Samples, seed: int, is_personal: bool):
    """Train by a majority vote of gradient signs; return each device's accuracy on new samples."""
    torch.manual_seed(seed)
    body = nn.Sequential(nn.Linear(new[0].shape[1], 32), nn.ReLU())
    head = nn.Linear(32, len(CLASS_SHARES))
    models = [nn.Sequential(body, copy.deepcopy(head) if is_personal else head) for _ in shares]
    for _ in range(STEPS):
        votes = {}
        for model, (inputs, classes) in zip(models, shares, strict=True):
            batch = torch.randint(len(inputs), (16,))
            loss = nn.functional.cross_entropy(model(inputs[batch]), classes[batch])
            parameters = [*model.parameters()]
            gradients = torch.autograd.grad(loss, parameters)
            for parameter, gradient in zip(parameters, gradients, strict=True):
                votes[parameter] = votes.get(parameter, 0) + gradient.sign()
        for parameter, vote in votes.items():
            parameter.data -= 0.01 * vote.sign()
    return np.array([(model(new[0]).argmax(1) == new[1]).numpy().mean() for model in models])


def convert_to_quality(accuracies) -> np.ndarray:
    """Return accuracies on the scale of `properties.py`: 0 is chance, and 1 is perfect."""
    chance = max(CLASS_SHARES)
    return (np.array(accuracies) - chance) / (1 - chance)


@pytest.mark.medium
@allow_warnings(NO_TIME_COLUMN, WORSE_THAN_LAST_MODEL, "it leaves out .* of its rows")
def test_personal_layers_on_small_shares_are_as_good_as_in_plain_pytorch(tmp_path):
    problem = Problem(make_plain_case(CHOICES), rows=ROWS)
    with ExitStack() as stack:
        trained = train(problem, tmp_path / "runs", Launchers(stack))
    rows = problem.list_sample_rows()
    targets = problem.get_written_targets(NEW)[rows + problem.horizon]
    accuracies = []
    shares = []
    for name in problem.devices:
        answers = predict_with_command(trained, get_model_for(trained, name), NEW)[rows]
        accuracies.append(np.mean(answers == targets))
        shares.append(cut_samples(problem, SHARED, np.array(sorted(trained.shares[name]))))
    qualities = convert_to_quality(accuracies)

    new = cut_samples(problem, NEW, rows)
    common = convert_to_quality(measure_plain_vote(shares, new, seed=0, is_personal=False))
    personal = convert_to_quality(  # [seeds, devices]
        [measure_plain_vote(shares, new, seed, is_personal=True) for seed in range(5)]
    )
    # The samples suffice for one common model, but plain personal layers miss the usual limit.
    assert common.min() > 1 - MAX_QUALITY_GAP
    assert personal.mean() < 1 - MAX_QUALITY_GAP
    assert qualities.mean() == pytest.approx(personal.mean(), abs=MAX_NOTATION_GAP)
    assert qualities == pytest.approx(personal.mean(0), abs=MAX_QUALITY_GAP)
