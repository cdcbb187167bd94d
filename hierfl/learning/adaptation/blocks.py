"""Evaluates a model on blocks of held-out samples, which are nearly independent of each other."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from hierfl.learning.adaptation.comparison import BlockSums
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.evaluation import choose_evaluation_batch_size, compute_metric_sums
from hierfl.learning.training.tasks import Task

MAX_BLOCKS = 20
MIN_GROUPS = 5
CUT_BLOCKS = 10
"""Fewer than `MIN_GROUPS` groups of held-out samples are cut into this many blocks."""


def cut_into_blocks(samples: SampleSet, groups: np.ndarray | None) -> list[SampleSet]:
    """Return blocks of whole groups or, if these are few or unknown, of consecutive samples.

    Args:
        samples: n held-out samples.
        groups: the group of each, int64 [n]; None: unknown.
    """
    count = len(samples)
    names, numbers = np.unique(np.zeros(count) if groups is None else groups, return_inverse=True)
    if len(names) < MIN_GROUPS:
        blocks = np.array_split(np.argsort(numbers, kind="stable"), min(count, CUT_BLOCKS))
    else:
        size = min(len(names), MAX_BLOCKS)
        blocks = [np.flatnonzero(numbers % size == block) for block in range(size)]
    return [samples.take_subset(torch.from_numpy(block)) for block in blocks]


def evaluate_blocks(task: Task, model: FlatModel, blocks: Sequence[SampleSet]) -> BlockSums:
    """Return the sums of a model's metrics on each block of prepared samples."""
    batch_size = choose_evaluation_batch_size(task.config.algorithm.batch_size)
    results = (compute_metric_sums(task, model, block, batch_size) for block in blocks)
    return BlockSums.stack([{name: sums[name].numpy() for name in sums} for sums in results])
