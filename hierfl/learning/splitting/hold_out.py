"""Holds out the drawn groups of samples, and leaves a gap between them and the training samples."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace

import numpy as np

from hierfl.config import Config
from hierfl.errors import DataError
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.data.types import Node
from hierfl.learning.splitting.groups import SampleGroups
from hierfl.learning.splitting.layout import Integers, Mask, SeriesLayout, group_indices
from hierfl.learning.splitting.resemblance import MIN_RESEMBLANCE, NeighbourResemblance

log = logging.getLogger(__name__)

MIN_GAP_SAMPLES = 2

MAX_GAP_RESEMBLANCE = 0.3
"""A gap is doubled until the samples on its two sides have a lower correlation than this."""

MAX_GAP_SHARE = 0.15
"""The share of each class's training samples that gaps may cost."""

SLOW_LOG_WARNING = (
    "its log changes so slowly that held-out rows still resemble training rows, so the score may "
    "be optimistic: record for longer, or test later rows with `hierfl evaluate`"
)

DRIFT_WARNING = (
    "a column of its log drifts, so later rows will be unlike the held-out ones, and the score may "
    "be optimistic: data.split: latest tests on the newest rows"
)


@dataclass(frozen=True)
class SplitSides:
    """Which of n samples are trained on and which are held out; samples in a gap are neither.

    Attributes:
        is_trained: whether each sample is trained on, bool [n].
        is_held_out: whether each sample is held out, bool [n].
        warning: why the score may be too good despite the gap; "" if there is no sign of that.
    """

    is_trained: Mask
    is_held_out: Mask
    warning: str = ""


def hold_out_groups(
    groups: SampleGroups,
    layout: SeriesLayout | None = None,
    classes: Integers | None = None,
    resemblance: NeighbourResemblance | None = None,
) -> SplitSides:
    """Return the sides of n samples: drawn groups are held out, and their neighbours are left out.

    Args:
        groups: the group of each sample.
        layout: the samples' places in their series; None if the samples are independent.
        classes: the class of each sample, [n], or None.
        resemblance: decides the width of the gap; None: the gap only keeps windows from sharing
            rows.
    """
    is_held_out = groups.is_drawn
    if layout is None:
        return SplitSides(~is_held_out, is_held_out)
    is_trained = ~layout.find_overlapping(is_held_out)
    if resemblance is None or not is_trained.any() or not is_held_out.any():
        return SplitSides(is_trained, is_held_out)

    # From here on, distances count samples, as the distances of `resemblance` do.
    counted = replace(layout, positions=np.arange(len(is_trained)))
    distances = counted.measure_distances(is_held_out)
    gap = MIN_GAP_SAMPLES
    while resemblance.measure(gap) > MAX_GAP_RESEMBLANCE:
        gap *= 2
    for members in group_indices(np.zeros_like(layout.series) if classes is None else classes):
        if len(trained := members[is_trained[members]]):
            affordable = np.quantile(distances[trained], MAX_GAP_SHARE, method="lower")
            is_trained[trained] = distances[trained] >= min(gap + 1, affordable)
    usual = np.median(counted.measure_distances(is_trained)[is_held_out])
    resembles = np.isfinite(usual) and resemblance.measure(int(usual)) > MIN_RESEMBLANCE
    if resembles and resemblance.has_targets:
        return SplitSides(is_trained, is_held_out, SLOW_LOG_WARNING)
    drifts = groups.kind == "blocks" and resemblance.has_drift(layout.series)
    return SplitSides(is_trained, is_held_out, DRIFT_WARNING if drifts else "")


def keep_all_for_training(config: Config, node: Node, samples: SampleSet) -> tuple[SampleSet, None]:
    """Return (all samples, None) for a device with too few samples to hold out some, and warn.

    Raises:
        DataError: for a shared data set, on which nobody could evaluate.
    """
    if not config.data.is_own:
        raise DataError(
            f"a share of {config.data.validation:g} of {len(samples)} training samples cannot be "
            "held out",
            "Change data.validation, so that neither part is empty.",
        )
    log.warning("%s has too few samples to hold out some for evaluation", node.name)
    return samples, None
