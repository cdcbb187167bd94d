"""Recognizes the samples that a device had in its last run, for `repeat.when.rows`."""

from __future__ import annotations

import numpy as np

from hierfl.config import Config
from hierfl.learning.data.identities import Hashes, identify_samples, mix_hashes
from hierfl.learning.data.samples import (
    SampleSet,
    WindowSamples,
    as_samples,
    detect_text_samples,
)
from hierfl.learning.data.types import Data


def hash_timed_samples(config: Config, source: Data) -> Hashes | None:
    """Return a hash of each training sample's inputs and time, [n]; None if inputs are random.

    The time tells a new row from a deleted one with the same readings.

    Args:
        config: the configuration.
        source: the data before transforms and the encoder.
    """
    samples = as_samples(source.train)
    if config.data.encoder is not None:
        samples = detect_text_samples(samples)
    hashes = identify_samples(samples, source.columns)
    times = _find_times(source, samples)
    if hashes is None or times is None or len(times) != len(hashes):
        return hashes
    return hashes + mix_hashes(np.nan_to_num(times).astype(np.float64).view(np.uint64))


def _find_times(source: Data, samples: SampleSet) -> np.ndarray | None:
    """Return the time of each sample's last row in seconds or NaN, [n]; None without times."""
    if isinstance(samples, WindowSamples):
        return None if samples.times is None else samples.times[samples.ends.numpy() - 1]
    return None if source.origins is None else source.origins.parse_times()


def count_missing_hashes(earlier: Hashes, present: Hashes) -> int:
    """Return how many of the `earlier` hashes are not `present`; each copy counts.

    >>> count_missing_hashes(np.array([1, 1, 2, 3], np.uint64), np.array([4, 3, 1], np.uint64))
    2
    """
    values, copies = np.unique(earlier, return_counts=True)
    present = np.sort(present)
    remaining = np.searchsorted(present, values, "right") - np.searchsorted(present, values, "left")
    return int(np.maximum(copies - remaining, 0).sum())
