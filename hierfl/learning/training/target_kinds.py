"""Decides how a loader's targets are summarized, and whether a user's loss gets them unchanged."""

from __future__ import annotations

from dataclasses import replace

import torch

from hierfl.datastats.facts import Facts
from hierfl.errors import DataError
from hierfl.learning.data.loader_results import select_probe_positions
from hierfl.learning.data.samples import Batch, DatasetSamples, SampleSet, replace_sample_parts
from hierfl.learning.data.statistics import compute_data_facts, split_inputs_and_targets
from hierfl.learning.data.token_batches import list_token_parts
from hierfl.learning.data.types import Data, TargetKind
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.training.model_trial import TRIAL_SAMPLES, accepts_batch
from hierfl.learning.training.tasks import (
    Classification,
    NextToken,
    Reconstruction,
    Task,
    has_own_method,
    has_own_model,
    uses_token_targets,
)


def summarize_samples(
    task: Task, data: Data, splits: list[SampleSet], moments: bool
) -> tuple[list[Facts], list[str]]:
    """Return `compute_data_facts` of each split, and warnings about the targets.

    With a loss and a model of the user's, targets that are neither classes nor values are left out
    of the facts instead of refused.

    Raises:
        DataError: if the samples are invalid.
    """
    kind = _choose_target_kind(task, splits[0])
    if kind != task.targets:
        data = replace(data, labels=None)
    try:
        facts = [compute_data_facts(data, split, kind, moments) for split in splits]
    except DataError as error:
        # Classes with names must be matched between the nodes, so they have to be valid.
        if data.labels or not (has_own_method(task, "loss") and has_own_model(task)):
            raise
        facts = [compute_data_facts(data, split, "none", moments) for split in splits]
        return facts, [
            f"{error.message}. Your loss gets the samples as they are, and the model is told of no "
            'classes; if that is right, set `targets = "none"` in your task'
        ]
    if not isinstance(task, NextToken | Reconstruction) or has_own_method(task, "loss"):
        return facts, []
    if uses_token_targets(task):
        facts = [*map(_add_target_tokens, facts, splits)]
    return facts, _describe_unused_targets(task, _read_first_batch(splits[0]))


def adopt_soft_targets(task: Task, train: Facts, test: Facts) -> Facts:
    """Return a test set's facts, as if its single targets were the vectors of training.

    Mixup turns only the training classes into vectors, and the user's loss knows that.
    """
    is_soft = len(train.target_shape or ()) == 1 and not train.labels and test.target_shape == ()
    if not (is_soft and task.targets != "values" and has_own_method(task, "loss")):
        return test
    return replace(
        test, target_shape=train.target_shape, labels=(), targets=train.without_samples().targets
    )


def find_needed_dtype(
    task: Task, facts: Facts, source: SampleSet, prepared: SampleSet
) -> torch.dtype | None:
    """Return the dtype of a loader's classes if the user's loss needs it in place of int64.

    Args:
        task: the task.
        facts: the facts about all nodes' data.
        source: the loader's samples.
        prepared: the same samples as the model takes them, with classes as int64.
    """
    if not (has_own_method(task, "loss") and len(source)):
        return None
    targets = split_inputs_and_targets(_read_first_batch(source))[1]
    if targets is None or targets.dtype == torch.int64:
        return None
    if isinstance(task, Classification) and targets[0].numel() > 1:  # several labels
        return targets.dtype
    batch = _read_first_batch(prepared, task.config.algorithm.min_batch_size)
    if accepts_batch(task, facts, batch):
        return None
    restored = replace_sample_parts(batch, (batch[0], batch[1].to(targets.dtype), *batch[2:]))
    return targets.dtype if accepts_batch(task, facts, restored) else None


def _choose_target_kind(task: Task, samples: SampleSet) -> TargetKind:
    if task.targets == "none" or not has_own_method(task, "loss"):
        return task.targets
    targets = split_inputs_and_targets(_read_first_batch(samples))[1]
    are_floats = targets is not None and targets.is_floating_point()
    # Padded values have no fixed features whose moments could be computed.
    if isinstance(samples, DatasetSamples) and (
        samples.is_free_form or (samples.collate and are_floats and _do_targets_vary(samples))
    ):
        return "none"
    if isinstance(task, Classification) and targets is not None and are_floats:
        return "values" if targets[0].numel() > 1 else task.targets  # several or soft labels
    return task.targets


def _read_first_batch(samples: SampleSet, size: int = TRIAL_SAMPLES) -> Batch:
    with seeded_rng(0, user_code=samples.runs_user_code):
        # Indices give a copy, which a loss may change in place.
        return samples.get_batch(torch.arange(min(size, len(samples))))


def _do_targets_vary(samples: SampleSet) -> bool:
    with seeded_rng(0, user_code=True):
        positions = select_probe_positions(len(samples))
        return len({samples.get_batch(position[None])[1].shape[1:] for position in positions}) > 1


def _add_target_tokens(facts: Facts, samples: SampleSet) -> Facts:
    """Return facts with the tokens that only targets have, such as the end of a text."""
    if facts.highest is None or len(list_token_parts(_read_first_batch(samples))) < 2:
        return facts
    with seeded_rng(0, user_code=samples.runs_user_code):
        parts = (part for batch in samples.iter_batches() for part in list_token_parts(batch))
        highest = max(int(part.max()) for part in parts if not part.is_floating_point())
    return replace(facts, highest=highest)


def _describe_unused_targets(task: Task, batch: Batch) -> list[str]:
    if isinstance(task, Reconstruction):
        inputs, targets = split_inputs_and_targets(batch)
        if inputs is None or targets is None or inputs.shape != targets.shape:
            return []  # such as the classes of images
        remark = "reconstruction does not use the targets; to learn them, use task: regression"
        return [] if (inputs == targets).all() else [remark]
    if not isinstance(batch, tuple | list) or len(list_token_parts(batch)) in (0, len(batch)):
        return []
    return [
        "next-token does not use targets of another shape than the tokens; for one target per "
        "sample, use task: classification"
    ]
