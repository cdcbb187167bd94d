"""Partitions the training samples by a function of the user (`partition: {kind: function}`)."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from hierfl.config.digest import HASH_HEX_DIGITS
from hierfl.errors import ConfigError
from hierfl.learning.data.partition import SampleIndices
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.loader import import_object

_KEY = "data.partition.function"


def partition_by_function(
    reference: str, labels: npt.NDArray[np.integer], tree: Mapping[str, Sequence[str]], seed: int
) -> dict[str, SampleIndices]:
    """Return the sorted positions of each device's samples, int64, as a user's function chooses.

    Samples may be left out, or belong to several devices.

    Args:
        reference: `module:function`. The function gets the keyword arguments `labels`, `devices`
            (each device's edge, by the device's name) and `seed`. It returns the positions for
            each device: as a list in the order of `devices`, or as a mapping by name.
        labels: the class of each sample, integers [n].
        tree: the names of each edge's devices.
        seed: the seed that the function gets, at least 0. Global generators are seeded with it too.

    Raises:
        ConfigError: if the function cannot be imported, fails, or returns no valid positions for
            each device.
    """
    function = import_object(reference, _KEY)
    devices = {device: edge for edge, names in tree.items() for device in names}
    try:
        # Each node calls the function, and must get the same result even from global generators.
        with seeded_rng(seed, user_code=True):
            result = function(labels=labels.copy(), devices=dict(devices), seed=seed)
    except Exception as error:
        raise ConfigError(
            _KEY,
            f"{reference} failed: {type(error).__name__}: {error}",
            "It gets the keyword arguments labels, devices and seed.",
        ) from error
    if isinstance(result, Sequence | np.ndarray) and len(result) == len(devices):
        result = dict(zip(devices, result, strict=True))
    if not isinstance(result, Mapping) or result.keys() != devices.keys():
        raise ConfigError(
            _KEY,
            f"{reference} should return positions for each of the {len(devices)} devices",
            "Return a list in the order of `devices`, or a dict with their names as keys.",
        )
    return {
        device: _validate_positions(result[device], labels.size, f"{reference} gives {device}")
        for device in devices
    }


def hash_shares(shares: Mapping[str, SampleIndices]) -> str:
    """Return a hash of all devices' positions, by which nodes compare their partitions."""
    hasher = hashlib.sha256()
    for device, positions in sorted(shares.items()):
        hasher.update(f"{device} {positions.size} ".encode())
        hasher.update(positions.astype("<i8").tobytes())
    return hasher.hexdigest()[:HASH_HEX_DIGITS]


def _validate_positions(value: Any, sample_count: int, subject: str) -> SampleIndices:
    """Return a device's positions, sorted; `subject` begins the message of a ConfigError."""
    try:
        positions = np.asarray(value)
    except (TypeError, ValueError):
        positions = np.asarray(None)
    if not positions.size:
        raise ConfigError(_KEY, f"{subject} no samples")
    if positions.ndim != 1 or positions.dtype.kind not in "iu":
        raise ConfigError(_KEY, f"{subject} {value!r:.60}, which is not a list of integers")
    if positions.min() < 0 or positions.max() >= sample_count:
        raise ConfigError(_KEY, f"{subject} positions outside of 0 to {sample_count - 1}")
    distinct = np.unique(positions)
    if distinct.size != positions.size:
        raise ConfigError(_KEY, f"{subject} a sample twice")
    return distinct.astype(np.int64)
