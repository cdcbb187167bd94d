"""Minibatches that are made in advance: the same bits, and no sample is read twice."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

from hierfl.learning.data.samples import as_samples
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.tasks import Classification
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.numerics.rng import make_keyed_generator


class Noisy(Dataset[Any]):
    """Samples with random numbers of all three libraries."""

    def __init__(self) -> None:
        self.reads = 0
        self.broken = False

    def __len__(self) -> int:
        return 20

    def __getitem__(self, i: int) -> tuple[torch.Tensor, int]:
        if self.broken:
            raise OSError("the card is gone")
        self.reads += 1
        x = torch.randn(6) + random.random() + float(np.random.random())
        return x, i % 3


def trainer(samples: Noisy) -> DeviceTrainer:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.5), nn.Linear(8, 3))
    return DeviceTrainer(Classification(), FlatModel(net), as_samples(samples), 4)


def test_a_minibatch_made_in_advance_has_the_same_gradient() -> None:
    late, early = Noisy(), Noisy()
    late_trainer, early_trainer = trainer(late), trainer(early)
    for step in range(1, 5):
        draws = [make_keyed_generator(1, "pi", 1, step, "minibatch") for _ in range(2)]
        early_trainer.prefetch_minibatch(make_keyed_generator(1, "pi", 1, step, "minibatch"))
        assert early.reads == 4 * step + 4 * (step - 1)
        for _ in range(2):  # a second local step has a minibatch of its own
            assert late_trainer.compute_gradient(draws[0]) == early_trainer.compute_gradient(
                draws[1]
            )
            assert late_trainer.model.gradient.tobytes() == early_trainer.model.gradient.tobytes()
        assert early.reads == late.reads == 8 * step


def test_another_step_does_not_use_it_and_an_error_waits_for_the_gradient() -> None:
    samples = Noisy()
    plain_trainer, noisy_trainer = trainer(samples), trainer(Noisy())
    plain_trainer.prefetch_minibatch(make_keyed_generator(1, "pi", 1, 2, "minibatch"))
    key = 1, "pi", 1, 1, "minibatch"
    assert plain_trainer.compute_gradient(
        make_keyed_generator(*key)
    ) == noisy_trainer.compute_gradient(make_keyed_generator(*key))
    samples.broken = True
    plain_trainer.prefetch_minibatch(make_keyed_generator(1, "pi", 1, 2, "minibatch"))
    samples.broken = False
    plain_trainer.compute_gradient(make_keyed_generator(1, "pi", 1, 2, "minibatch"))
