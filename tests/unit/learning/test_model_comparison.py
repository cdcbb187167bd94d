"""The statistics and the optimizer of `adapt`, against SciPy, PyTorch and chance."""

from __future__ import annotations

from copy import deepcopy

import numpy as np
import pytest
import torch
from scipy import stats

from hierfl.learning.adaptation import local_training
from hierfl.learning.adaptation.blocks import cut_into_blocks, is_thin_evidence
from hierfl.learning.adaptation.comparison import BlockSums, ModelJudge, compute_t_quantile
from hierfl.learning.data.samples import TensorSamples
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.tasks import Reconstruction
from hierfl.learning.training.trainer import DeviceTrainer

JUDGE = ModelJudge(lambda sums: {"loss": sums["loss"] / sums["examples"]}, "loss", False)


def make_sums(losses, folds=None):
    folds = np.arange(len(losses)) if folds is None else folds
    return BlockSums({"loss": losses, "examples": np.ones(len(losses))}, folds)


def test_a_comparison_is_a_paired_t_test():
    for degrees in range(2, 30):
        assert compute_t_quantile(degrees) == pytest.approx(stats.t.ppf(0.95, degrees), rel=0.01)
    for first, second in np.random.default_rng(0).normal(size=(100, 2, 10)):
        result = stats.ttest_rel(second, first)
        expected = np.sign(result.statistic) * (result.pvalue < 0.1)
        assert JUDGE.compare(make_sums(first), make_sums(second)) == expected


@pytest.mark.medium
def test_the_score_of_a_choice_among_equal_models_shows_no_gain():
    """The three blocks of each recording have the same luck, which often decides the choice."""
    folds = np.repeat(np.arange(4), 3)
    scores = []
    for luck in np.random.default_rng(0).normal(size=(150, 7, 4)):
        stages = [make_sums(losses[folds], folds) for losses in luck]
        models = {"common": stages[:1], "adapted": stages[1:4], "alone": stages[4:]}
        scores.append(JUDGE.score_choice(models).arrays["loss"].mean())
    assert abs(np.mean(scores)) < 3 * stats.sem(scores)


def test_a_model_that_has_diverged_is_not_chosen():
    models = {"common": [make_sums(np.ones(5))], "adapted": [make_sums(np.full(5, np.nan))]}
    assert JUDGE.choose_model(models) == "common"


@pytest.mark.parametrize("kind", ["series", "recordings"])
@pytest.mark.parametrize("count", [2, 7, 33])
def test_blocks_have_each_sample_once_and_a_group_has_one_fold(kind, count):
    samples = TensorSamples(torch.arange(100))
    samples.group_kind = kind
    groups = np.arange(100) % count
    blocks = cut_into_blocks(samples, groups)
    members = [(row, block.fold) for block in blocks for row in block.samples.tensors[0].tolist()]
    assert sorted(row for row, _ in members) == [*range(100)]
    assert len({(groups[row], fold) for row, fold in members}) == count
    assert is_thin_evidence(samples, groups) == ((kind, count) == ("series", 2))


@pytest.mark.slow
def test_the_optimizer_is_adamw(monkeypatch):
    monkeypatch.setattr(local_training, "LEARNING_RATES", (0.01,))
    monkeypatch.setattr(local_training, "WARMUP_STEPS", 1)
    torch.manual_seed(0)
    inputs = torch.randn(8, 3)
    expected = torch.nn.Linear(3, 3)
    model = FlatModel(deepcopy(expected))
    trainer = DeviceTrainer(Reconstruction(), model, TensorSamples(inputs), 8)
    assert [*local_training.train_locally(trainer, 20, np.random.default_rng(0))] == [2, 5, 10, 20]
    optimizer = torch.optim.AdamW(expected.parameters(), 0.01, local_training.BETAS)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
    for _ in range(20):
        optimizer.zero_grad()
        (expected(inputs) - inputs).square().mean().backward()
        optimizer.step()
        schedule.step()
    torch.testing.assert_close(model.module.weight, expected.weight)
