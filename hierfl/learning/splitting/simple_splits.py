"""The values `shuffled` and `stable` of `data.split`, which leave no gap between the two sides.

`shuffled` permutes all samples. `stable` knows neither blocks nor whole series: rows draw lots, and
windows are recordings or forecasts.
"""

from __future__ import annotations

import numpy as np
import torch

from hierfl.config import Config
from hierfl.learning.data.samples import SampleSet, WindowSamples
from hierfl.learning.data.types import Node
from hierfl.learning.splitting.arrangement import SampleArrangement
from hierfl.learning.splitting.groups import SampleGroups, group_by_identity, group_by_recording
from hierfl.learning.splitting.hold_out import SplitSides, hold_out_groups, keep_all_for_training
from hierfl.numerics.rng import make_keyed_generator

_VALIDATION_RNG_STREAM = 0x76616C69  # separates these random numbers from others with the same seed


def split_as_stable(config: Config, samples: SampleArrangement) -> tuple[SampleGroups, SplitSides]:
    """Return the groups and sides of `data.split: stable`."""
    if samples.layout is None or not samples.are_windows:
        groups = group_by_identity(config, samples.identities, samples.lot_kind)
        return groups, hold_out_groups(groups)
    groups = group_by_recording(config, samples.layout, samples.identities, samples.classes)
    return groups, hold_out_groups(groups, samples.layout)


def split_as_shuffled(
    config: Config, node: Node, samples: SampleSet
) -> tuple[SampleSet, SampleSet | None]:
    """Split samples as `data.split: shuffled` does: by a permutation, or by time for windows.

    A device with too few own samples uses all of them for training, and gets None for validation.

    Raises:
        DataError: if one of the two parts of a shared data set would be empty.
    """
    total = len(samples)
    validation_count = round(total * config.data.validation)
    if not 0 < validation_count < total:
        return keep_all_for_training(config, node, samples)
    if config.data.is_own:
        rng = make_keyed_generator(config.seed, node.name, 0, 0, "validation")
    else:
        # The node's name is not part of the seed: all nodes must hold out the same samples.
        sequence = np.random.SeedSequence([config.seed, _VALIDATION_RNG_STREAM])
        rng = np.random.Generator(np.random.PCG64(sequence))
    order = rng.permutation(total)
    if isinstance(samples, WindowSamples):
        order = samples.order_latest_first()
    validation_indices, train_indices = (
        torch.from_numpy(np.sort(part)) for part in np.split(order, [validation_count])
    )
    return samples.take_subset(train_indices), samples.take_subset(validation_indices)
