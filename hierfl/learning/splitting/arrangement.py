"""Finds out whether a node's samples are independent, rows of a log, or windows.

The answer decides in which groups the samples can be held out. Each sample also gets an identity: a
hash from which its lot, the random number that decides its side of the split, is drawn.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch

from hierfl.config import Config
from hierfl.datastats.name_matching import ABSENT_COLUMN, match_column_names
from hierfl.errors import DataError
from hierfl.learning.data.identities import Hashes, hash_texts, identify_samples, mix_hashes
from hierfl.learning.data.readers.images import ImageFolderDataset
from hierfl.learning.data.samples import (
    DatasetSamples,
    SampleSet,
    WindowSamples,
    as_samples,
    detect_text_samples,
)
from hierfl.learning.data.types import Data
from hierfl.learning.runtime.user_code import is_user_reference
from hierfl.learning.splitting.groups import (
    draw_lots,
)
from hierfl.learning.splitting.layout import (
    Integers,
    SeriesLayout,
    detect_sliding_windows,
    locate_table_windows,
    rank_window_series,
)
from hierfl.learning.splitting.resemblance import NeighbourResemblance
from hierfl.learning.splitting.row_layout import locate_rows
from hierfl.protocol.group_kinds import GroupKind

log = logging.getLogger(__name__)

MAX_COPIES_ON_ONE_SIDE = 5
"""The largest number of samples with equal inputs that share a lot, and so a side of the split.

Further copies draw their own lots. They are a frequent situation rather than duplicates, and a
model must both learn this situation and be tested on it.
"""


@dataclass(frozen=True)
class SampleArrangement:
    """A node's n samples, series after series and by time. All arrays are [n], in that order.

    Attributes:
        order: the indices of the samples.
        identities: what draws each sample's lot: its recording, the user's group, or its inputs.
        classes: the samples' classes; 0 if other targets describe whole recordings; else None.
        layout: the samples' places in their series; None if the samples are independent.
        series: the number of each sample's series, from the oldest; None if no whole series can be
            held out.
        resemblance: how alike neighbours are; None if that is not measured.
        are_windows: whether a sample has several rows.
        lot_kind: what the identities of independent samples stand for.
    """

    order: Integers
    identities: Hashes
    classes: Integers | None = None
    layout: SeriesLayout | None = None
    series: Integers | None = None
    resemblance: NeighbourResemblance | None = None
    are_windows: bool = False
    lot_kind: GroupKind = "samples"


def arrange_samples(
    config: Config, source: Data, samples: SampleSet, classes: Integers | None
) -> tuple[Hashes, SampleArrangement]:
    """Return the identity of each sample, [n], and the samples' arrangement.

    Args:
        config: the configuration.
        source: the data before transforms and the encoder.
        samples: the training samples after transforms and the encoder.
        classes: the class of each sample, [n], or None.
    """
    identities, sliding = _identify_node_samples(config, source, samples)
    given = np.arange(len(samples))
    if source.groups is not None:
        return identities, SampleArrangement(given, identities, lot_kind="groups")
    if isinstance(samples, WindowSamples):
        return identities, _arrange_windows(config, source, samples, classes)
    if sliding is not None:
        recordings = identities[sliding.recordings]
        return identities, SampleArrangement(
            given, recordings, classes, sliding, sliding.series, are_windows=True
        )
    rows = _arrange_rows(config, source, identities, classes)
    return identities, rows or SampleArrangement(given, identities)


def are_inputs(names: Sequence[str] | None, source: Data) -> bool:
    """Return whether one of the named columns is an input of the model."""
    positions = match_column_names(names or (), [*source.columns, *source.categories])
    return any(position != ABSENT_COLUMN for position in positions)


def _can_spare_series(config: Config, source: Data) -> bool:
    """Return False if a series' name is an input, so that the model must have seen each name."""
    csv = config.data.dataset.csv
    return csv is None or not are_inputs(csv.series, source)


def _arrange_windows(
    config: Config, source: Data, windows: WindowSamples, classes: Integers | None
) -> SampleArrangement:
    order, layout, identities = locate_table_windows(windows, partial(draw_lots, config))
    if classes is not None:
        classes = classes[order]
    elif (targets := windows.get_targets()) is not None and torch.equal(
        targets[order], targets[order[layout.recordings]]
    ):
        # The targets describe whole recordings, as a patient's age does; this is no forecast.
        classes = np.zeros(len(windows), np.int64)
    series = (
        rank_window_series(windows, order, layout) if _can_spare_series(config, source) else None
    )
    resemblance = NeighbourResemblance(windows, order, classes)
    return SampleArrangement(
        order, identities, classes, layout, series, resemblance, are_windows=True
    )


def _arrange_rows(
    config: Config, source: Data, identities: Hashes, classes: Integers | None
) -> SampleArrangement | None:
    """Arrange rows that have times or series, or resemble their neighbours; else return None."""
    csv = config.data.dataset.csv
    rows = as_samples(source.train)
    can_spare = _can_spare_series(config, source)
    has_series = csv is not None and bool(csv.series) and can_spare
    # Rows can resemble their neighbours in the file even if their dates are not a log's times.
    for origins in dict.fromkeys([source.origins, None]):
        order, layout, is_log = locate_rows(origins, len(identities))
        ordered_classes = None if classes is None else classes[order]
        resemblance = NeighbourResemblance(rows, order, ordered_classes)
        if is_log or has_series or resemblance.is_log():
            series = layout.series if can_spare else None
            return SampleArrangement(
                order, identities[order], ordered_classes, layout, series, resemblance
            )
    return None


def _identify_node_samples(
    config: Config, source: Data, samples: SampleSet
) -> tuple[Hashes, SeriesLayout | None]:
    """Return each sample's identity, [n], and the layout if arrays hold overlapping windows."""
    if source.groups is not None:
        return _identify_groups(source.groups, len(samples)), None
    if isinstance(samples, WindowSamples):
        hashes = identify_samples(samples)
        assert hashes is not None
        return hashes, None

    original = as_samples(source.train)
    if config.data.encoder is not None:
        original = detect_text_samples(original)
    is_own_code = config.data.dataset.name is not None or is_user_reference(config.task)
    # All nodes must hold out the same part of a shared data set, however they round its numbers.
    hashes = identify_samples(original, source.columns, is_own_code and not config.data.is_own)
    if hashes is None:
        log.warning(
            "the samples differ each time they are read, so they are held out by their index; if "
            "an index can change between runs, name the samples with hierfl.Data(groups=...)"
        )
        return np.arange(len(samples), dtype=np.uint64), None
    if isinstance(original, DatasetSamples) and isinstance(original.dataset, ImageFolderDataset):
        if len(hashes) > len(samples):  # the encoder has left out damaged images
            hashes = hashes[[not original.dataset.is_damaged(i) for i in range(len(hashes))]]
    elif config.data.dataset.csv is None and (sliding := detect_sliding_windows(original)):
        log.info(
            "the samples are overlapping windows: no time step is both trained on and held out"
        )
        return hashes, sliding
    return _separate_frequent_copies(hashes), None


def _identify_groups(groups: Sequence[object], count: int) -> Hashes:
    names = np.asarray(groups)
    if names.shape != (count,):
        raise DataError(
            f"Data.groups has the shape {names.shape}, but there are {count} training samples",
            "It needs one name or number for each of them.",
        )
    return hash_texts(map(str, names.tolist()))


def _separate_frequent_copies(hashes: Hashes) -> Hashes:
    """Return the hashes, with a new hash for each copy beyond `MAX_COPIES_ON_ONE_SIDE`."""
    order = np.argsort(hashes, kind="stable")
    copy_numbers = np.empty(len(hashes), np.uint64)
    copy_numbers[order] = np.arange(len(hashes)) - np.searchsorted(hashes[order], hashes[order])
    is_duplicate = copy_numbers < MAX_COPIES_ON_ONE_SIDE
    return np.where(is_duplicate, hashes, hashes ^ mix_hashes(copy_numbers))
