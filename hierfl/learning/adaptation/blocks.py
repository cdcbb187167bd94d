"""Evaluates a model on blocks of held-out samples, which are nearly independent of each other."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from hierfl.learning.adaptation.comparison import MIN_BLOCKS, BlockSums
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.evaluation import choose_evaluation_batch_size, compute_metric_sums
from hierfl.learning.training.metric_objects import UNSUMMED_PREFIX, check_summable
from hierfl.learning.training.tasks import Task, has_own_method

MAX_BLOCKS = 20
FOLDS = 10

SUBJECT_KINDS = ("series", "groups")
"""The kinds of held-out groups that are different machines or persons."""
MIN_SUBJECTS = 5
MIN_SAMPLES = 30


class SampleBlock(NamedTuple):
    """Some prepared samples, and their fold of the cross-validation; see `BlockSums`."""

    samples: SampleSet
    fold: int


def cut_into_blocks(samples: SampleSet, groups: np.ndarray | None) -> list[SampleBlock]:
    """Cut samples into blocks of whole groups or, with few groups, of consecutive samples.

    Args:
        samples: n held-out samples.
        groups: the group of each sample, int64 [n], and of any samples that `drop_last` has taken;
            None: unknown.
    """
    groups = np.zeros(len(samples)) if groups is None else groups[: len(samples)]
    _, numbers, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    blocks: np.ndarray
    folds: np.ndarray
    ranks = np.argsort(np.argsort(numbers, kind="stable")) - (np.cumsum(sizes) - sizes)[numbers]
    batch_size = samples.batch_size or 1
    if samples.drops_last and len(sizes) == 1 and len(samples) >= MIN_BLOCKS * batch_size:
        ranks -= ranks % batch_size  # so that a block consists of the loader's batches
    if len(sizes) == 1 or (samples.group_kind == "latest" and sizes.max() >= FOLDS):
        # The ends of all series, or of all classes, are no random draw: that one of them gains more
        # than another is not chance. So each block has a stretch of each.
        blocks = ranks * FOLDS // sizes[numbers]
        folds = blocks
    else:
        are_subjects = samples.group_kind in SUBJECT_KINDS and len(sizes) >= MIN_SUBJECTS
        cuts = 1 if are_subjects else max(1, round(MAX_BLOCKS / len(sizes)))
        blocks = numbers % MAX_BLOCKS * cuts + ranks * cuts // sizes[numbers]
        folds = numbers % FOLDS
    members = (np.flatnonzero(blocks == block) for block in np.unique(blocks))
    return [
        SampleBlock(
            samples.take_subset(torch.from_numpy(positions)).drop_short_batch(may_repeat=True),
            int(folds[positions[0]]),
        )
        for positions in members
    ]


def is_thin_evidence(samples: SampleSet, groups: np.ndarray | None) -> bool:
    """Return whether held-out samples, or their subjects, are few enough for luck to decide."""
    if samples.group_kind in SUBJECT_KINDS and groups is not None:
        return len(np.unique(groups)) < MIN_SUBJECTS or len(samples) < MIN_SAMPLES
    return len(samples) < MIN_SAMPLES


def evaluate_blocks(task: Task, model: FlatModel, blocks: Sequence[SampleBlock]) -> BlockSums:
    """Return the sums of a model's metrics on each block."""
    batch_size = choose_evaluation_batch_size(task.config.algorithm.min_batch_size)
    results = [compute_metric_sums(task, model, block.samples, batch_size) for block in blocks]
    if results and has_own_method(task, "compute"):  # which may need what is left out below
        check_summable(results[0])
    arrays = [
        {name: sums[name].numpy() for name in sums if not name.startswith(UNSUMMED_PREFIX)}
        for sums in results
    ]
    return BlockSums.stack(arrays, np.array([block.fold for block in blocks]))
