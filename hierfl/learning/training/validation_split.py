"""Divides a node's samples into those for training and those that `data.validation` holds out.

What is held out is what the model will meet: other samples, another time, or another machine.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import torch

from hierfl.config import Config
from hierfl.datastats.facts import Facts
from hierfl.errors import DataError
from hierfl.learning.data.identities import (
    PROBE_SAMPLES,
    Hashes,
)
from hierfl.learning.data.samples import (
    SampleSet,
    WindowSamples,
    as_samples,
    list_tensors,
)
from hierfl.learning.data.statistics import read_class_labels, split_inputs_and_targets
from hierfl.learning.data.types import Data, Node
from hierfl.learning.runtime.dataset_sources import BUILTIN_DATASET_FACTS
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import is_user_reference
from hierfl.learning.splitting.arrangement import SampleArrangement, are_inputs, arrange_samples
from hierfl.learning.splitting.groups import (
    SampleGroups,
    group_by_identity,
    group_by_recording,
    group_by_series,
    group_by_time,
)
from hierfl.learning.splitting.hold_out import SplitSides, hold_out_groups, keep_all_for_training
from hierfl.learning.splitting.layout import (
    Integers,
    Mask,
    SeriesLayout,
)
from hierfl.learning.splitting.simple_splits import (
    split_as_shuffled,
    split_as_stable,
)
from hierfl.protocol.group_kinds import GroupKind
from hierfl.units import join_names

MAX_NAMED_CLASSES = 5


@dataclass(frozen=True)
class SplitSampleIdentities:
    """The identities of a node's training samples and of its held-out ones.

    Attributes:
        trained: the identities of the training samples, uint64 [n].
        held_out: the identities of the held-out samples, uint64 [h].
        is_learnt: which held-out samples an earlier run has learnt, bool [h]. No model is evaluated
            on these. `check_held_out_samples` sets the values, since it knows the node's records.
    """

    trained: Hashes
    held_out: Hashes
    is_learnt: Mask

    @classmethod
    def from_sides(cls, trained: Hashes, held_out: Hashes) -> SplitSampleIdentities:
        """Return the identities of a split of which no held-out sample is known to be learnt."""
        return cls(trained, held_out, np.zeros(len(held_out), bool))


@dataclass(frozen=True)
class ValidationSplit:
    """A node's samples, split into a training part and a held-out part for evaluation.

    Attributes:
        train: the samples for training.
        held_out: the samples for evaluation; None if a device has too few.
        warnings: what limits the meaning of the metrics, for the user.
        sides: the samples' identities; None for a built-in data set.
        kind: the kind of groups that are held out.
        groups: the group of each held-out sample, numbered from 0, int64 [n]; None if the samples
            are split by a permutation.
    """

    train: SampleSet
    held_out: SampleSet | None
    warnings: Sequence[str] = ()
    sides: SplitSampleIdentities | None = None
    kind: GroupKind = "samples"
    groups: Integers | None = None


def split_node_samples(
    config: Config, node: Node, source: Data, samples: SampleSet, facts: Facts
) -> ValidationSplit:
    """Hold out a share `data.validation` of a node's samples.

    Args:
        config: the configuration.
        node: the node.
        source: the data before transforms and the encoder, after `convert_dataframes`.
        samples: the training samples of `source`, after transforms and the encoder.
        facts: the facts about the samples.

    Raises:
        DataError: if one of the two parts of a shared data set would be empty.
    """
    # A built-in data set never changes, so the shuffled split is stable, and has the exact share.
    if has_builtin_samples(config):
        return ValidationSplit(*split_as_shuffled(config, node, samples))
    if config.data.split == "shuffled":
        return _split_by_permutation(config, node, source, samples)

    classes = _read_classes(samples, facts)
    identities, arranged = arrange_samples(config, source, samples, classes)
    all_trained = SplitSampleIdentities.from_sides(identities, identities[:0])
    if not 0 < round(len(samples) * config.data.validation) < len(samples):
        return ValidationSplit(*keep_all_for_training(config, node, samples), sides=all_trained)
    if config.data.split == "stable":
        groups, sides = split_as_stable(config, arranged)
    else:
        groups, sides = _split_by_groups(config, source, arranged)
    given_order = np.argsort(arranged.order)
    is_trained = sides.is_trained[given_order]
    is_held_out = sides.is_held_out[given_order]
    if not is_trained.any() or not is_held_out.any():
        return ValidationSplit(*keep_all_for_training(config, node, samples), sides=all_trained)

    warnings = [sides.warning] if sides.warning else []
    if classes is not None:
        # The metrics of several devices are added, so only the run's summary knows what they lack.
        if not config.data.is_own or len(config.tree.devices) == 1:
            text = "its metrics do not cover {}, of which it holds out no sample"
            warnings += _describe_missing_classes(text, classes, source.labels, is_held_out)
        text = "data.validation leaves it no training sample of {}"
        warnings += _describe_missing_classes(text, classes, source.labels, is_trained)
    return ValidationSplit(
        samples.take_subset(torch.from_numpy(np.flatnonzero(is_trained))),
        samples.take_subset(torch.from_numpy(np.flatnonzero(is_held_out))),
        warnings,
        SplitSampleIdentities.from_sides(identities[is_trained], identities[is_held_out]),
        groups.kind,
        np.unique(groups.numbers[given_order][is_held_out], return_inverse=True)[1],
    )


def has_builtin_samples(config: Config) -> bool:
    """Return whether a run's samples are those of a built-in data set, as hierfl loads them."""
    return config.data.dataset.name in BUILTIN_DATASET_FACTS and not is_user_reference(config.task)


def identify_unsplit_samples(
    config: Config, source: Data, samples: SampleSet
) -> SplitSampleIdentities | None:
    """Return the sides of a run that holds nothing out; None unless the samples are in memory."""
    if has_builtin_samples(config) or as_samples(source.train).runs_user_code:
        return None
    identities = arrange_samples(config, source, samples, None)[0]
    return SplitSampleIdentities.from_sides(identities, identities[:0])


def _split_by_permutation(
    config: Config, node: Node, source: Data, samples: SampleSet
) -> ValidationSplit:
    """Split samples as `data.split: shuffled` does."""
    train, held_out = split_as_shuffled(config, node, samples)
    identities = arrange_samples(config, source, samples, None)[0]
    is_held_out = np.zeros(len(samples), bool)
    kind: GroupKind = "samples"
    if isinstance(samples, WindowSamples):
        kind = "latest"
        is_held_out[samples.order_latest_first()[: len(samples) - len(train)]] = True
    elif held_out is not None:  # the permutation depends on the number of samples alone
        numbers = split_as_shuffled(config, node, as_samples((torch.arange(len(samples)),)))[1]
        assert numbers is not None
        is_held_out[list_tensors(numbers.get_batch(slice(None)))[0].numpy()] = True
    sides = SplitSampleIdentities.from_sides(identities[~is_held_out], identities[is_held_out])
    return ValidationSplit(train, held_out, sides=sides, kind=kind)


def _split_by_groups(
    config: Config, source: Data, samples: SampleArrangement
) -> tuple[SampleGroups, SplitSides]:
    """Choose the groups that stand for what the model will meet, and hold out some."""
    layout = samples.layout
    classes = samples.classes
    resemblance = samples.resemblance
    if classes is None and config.data.dataset.sound is not None:
        classes = np.zeros(len(samples.order), np.int64)  # clips stay whole without classes, too
    if layout is None:
        groups = group_by_identity(config, samples.identities, samples.lot_kind)
    elif samples.are_windows and classes is not None:
        groups = group_by_recording(config, layout, samples.identities, classes)
    elif samples.are_windows and _is_target_an_input(config, source, layout):
        groups = group_by_recording(config, layout, samples.identities, None)
        resemblance = None  # the model will know the recent past in use, too
    elif samples.series is not None and (whole := group_by_series(config, samples.series, classes)):
        groups = whole
    else:
        groups = group_by_time(config, layout, classes)
    return groups, hold_out_groups(groups, layout, classes, resemblance)


def _is_target_an_input(config: Config, source: Data, layout: SeriesLayout) -> bool:
    """Return whether windows are forecast from their own past, or reconstructed."""
    if (csv := config.data.dataset.csv) is not None:
        return not csv.target or are_inputs(csv.target, source)
    # Arrays have no names, but a forecast's target appears among the inputs of later windows.
    samples = as_samples(source.train)
    with seeded_rng(0, user_code=samples.runs_user_code):
        probe = samples.get_batch(slice(0, PROBE_SAMPLES + layout.reach))
    inputs, targets = split_inputs_and_targets(probe)
    if inputs is None or targets is None:
        return True
    return bool(np.isin(targets[:PROBE_SAMPLES].numpy(), inputs.numpy()).mean() > 0.5)


def _read_classes(samples: SampleSet, facts: Facts) -> Integers | None:
    """Return the class of each sample, [n]; None unless a sample has exactly one."""
    if facts.labels and not facts.target_shape:
        with suppress(DataError):
            return read_class_labels(samples)
    return None


def _describe_missing_classes(
    text: str, classes: Integers, labels: Sequence[str] | None, side: Mask
) -> list[str]:
    """Return the warning `text` with the classes that one side lacks; none if it has all."""
    missing = np.setdiff1d(classes, classes[side]).tolist()
    names = [str(labels[number] if labels else number) for number in missing]
    if not names:
        return []
    noun = "the class" if len(names) == 1 else "the classes"
    return [text.format(f"{noun} {join_names(names, MAX_NAMED_CLASSES)}")]
