"""Compares models on blocks of held-out samples, and scores a choice without flattering it.

Neighbouring rows of a log are nearly equal, so the unit of evidence is a block, not a sample. What
is chosen on held-out samples is scored by cross-validation: each block with the model that the
other folds choose.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import NormalDist

import numpy as np

from hierfl.protocol.evaluation_sums import Float64

MIN_BLOCKS = 3
"""With fewer blocks, no difference counts."""

SIGNIFICANCE = 0.05
"""The probability with which one test wrongly finds a model to be better."""

NamedSums = Mapping[str, Float64]


@dataclass(frozen=True)
class BlockSums:
    """The sums of a model's metrics on each of k blocks.

    Attributes:
        arrays: the sums, [k, ...] by name.
        folds: the fold of each block, int64 [k]. No block is scored with a model that a block of
            its fold, such as another part of its recording, has helped to choose.
    """

    arrays: NamedSums
    folds: np.ndarray

    @classmethod
    def stack(cls, blocks: Sequence[NamedSums], folds: np.ndarray) -> BlockSums:
        """Join the sums of single blocks; a sum that a block lacks is 0."""
        zeros = {name: np.zeros_like(value) for sums in blocks for name, value in sums.items()}
        return cls({n: np.stack([sums.get(n, zeros[n]) for sums in blocks]) for n in zeros}, folds)

    def __len__(self) -> int:
        return len(self.folds)

    def get_block(self, block: int) -> NamedSums:
        """Return the sums of one block."""
        return {name: array[block] for name, array in self.arrays.items()}

    def drop_fold(self, fold: int) -> BlockSums:
        """Return the sums of the blocks of all other folds."""
        kept = self.folds != fold
        return BlockSums({name: sums[kept] for name, sums in self.arrays.items()}, self.folds[kept])

    def add_blocks(self) -> NamedSums:
        """Return the sums over all blocks."""
        return {name: np.asarray(array.sum(0)) for name, array in self.arrays.items()}


TrainingStages = Sequence[BlockSums]
"""The evaluations of one model at several stages of its training."""


def find_best_stage(stages: TrainingStages, without_fold: int = -1) -> int:
    """Return the position of the training stage with the lowest loss; in a tie, the last stage."""
    kept = stages[0].folds != without_fold
    losses = np.array([stage.arrays["loss"][kept].sum() for stage in reversed(stages)])
    return len(stages) - 1 - int(np.where(np.isnan(losses), np.inf, losses).argmin())


def score_best_stage(stages: TrainingStages) -> BlockSums:
    """Return each block's sums at the stage that is the best on the other folds."""
    return _cross_validate(stages[0].folds, lambda fold: stages[find_best_stage(stages, fold)])


def _cross_validate(folds: np.ndarray, choose: Callable[[int], BlockSums]) -> BlockSums:
    chosen = {fold: choose(fold) for fold in np.unique(folds)}
    return BlockSums.stack([chosen[fold].get_block(i) for i, fold in enumerate(folds)], folds)


@dataclass(frozen=True)
class ModelJudge:
    """Decides whether a model is better than another by more than chance explains.

    Attributes:
        compute: returns the metrics for sums.
        metric: the metric that users read.
        higher_is_better: whether higher values of `metric` are better.
    """

    compute: Callable[[NamedSums], Mapping[str, float]]
    metric: str
    higher_is_better: bool

    def compare(self, first: BlockSums, second: BlockSums) -> int:
        """Return 1 if the first model has a clearly better metric, -1 if the second has, else 0."""
        gains, margins = self._measure_gains(first, second)
        return int(gains[0] > margins[0]) - int(gains[0] < -margins[0])

    def choose_model(self, models: Mapping[str, TrainingStages]) -> str:
        """Return the first model's name, unless a later one is clearly better than the choice.

        A clearly lower loss also counts as better, unless the metric gets worse: the loss shows a
        difference with fewer samples than an accuracy needs.
        """
        chosen, *others = models
        if len(models[chosen][0]) < MIN_BLOCKS:
            return chosen
        scores = {name: score_best_stage(stages) for name, stages in models.items()}
        for name in others:
            gains, margins = self._measure_gains(scores[name], scores[chosen])
            if (gains > margins).any() and not gains[0] < 0:
                chosen = name
        return chosen

    def score_choice(self, models: Mapping[str, TrainingStages]) -> BlockSums:
        """Return each block's sums with the model and the stage that the other folds choose."""

        def choose(fold: int) -> BlockSums:
            rest = {name: [stage.drop_fold(fold) for stage in models[name]] for name in models}
            stages = models[self.choose_model(rest)]
            return stages[find_best_stage(stages, fold)]

        return _cross_validate(next(iter(models.values()))[0].folds, choose)

    def _measure_gains(self, first: BlockSums, second: BlockSums) -> tuple[Float64, Float64]:
        """Return by how much the first model is better, and how much chance explains.

        Both results have the metric and the loss, [2]. This is a paired t-test with the jackknife's
        standard error, which also exists for metrics that are no means, such as r2.
        """
        count = len(first)
        if count < MIN_BLOCKS:
            return np.zeros(2), np.zeros(2)
        with np.errstate(invalid="ignore", over="ignore"):  # NaN is never a gain
            gains = self._rate_subsets(first) - self._rate_subsets(second)
            errors = gains[1:].std(0) * math.sqrt(count - 1)
        return gains[0], compute_t_quantile(count - 1) * errors

    def _rate_subsets(self, sums: BlockSums) -> Float64:
        """Return `_rate` of all k blocks, and then without each block in turn, [1 + k, 2]."""
        total = sums.add_blocks()
        blocks = map(sums.get_block, range(len(sums)))
        subsets = (
            {name: np.asarray(total[name] - block[name]) for name in total} for block in blocks
        )
        return np.stack([*map(self._rate, [total, *subsets])])

    def _rate(self, total: NamedSums) -> Float64:
        """Return the metric and the loss, with signs that make higher values better."""
        metrics = self.compute(total)
        value = metrics.get(self.metric, math.nan)
        loss = metrics.get("loss", total["loss"] / total["examples"])
        return np.array([value if self.higher_is_better else -value, -loss])


def compute_t_quantile(degrees: int) -> float:
    """Return the value that Student's t exceeds with the probability `SIGNIFICANCE`.

    This is Fisher's expansion in 1 / degrees, which is within 1% from 2 degrees of freedom on.
    """
    z = NormalDist().inv_cdf(1 - SIGNIFICANCE)
    return (
        z
        + (z**3 + z) / (4 * degrees)
        + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * degrees**2)
        + (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / (384 * degrees**3)
        + (79 * z**9 + 776 * z**7 + 1482 * z**5 - 1920 * z**3 - 945 * z) / (92160 * degrees**4)
    )
