"""Client sampling: selects the devices of a cluster that take part in a round."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from functools import lru_cache

import numpy as np

from hierfl.errors import PayloadError
from hierfl.numerics.rng import make_keyed_generator


def count_participants(share: float, devices: int) -> int:
    """Return the number of devices that take part in a round: the share, rounded up.

    >>> count_participants(0.5, 5), count_participants(0.6, 5), count_participants(1e-12, 3)
    (3, 3, 1)
    """
    return max(1, math.ceil(share * devices - 1e-9))


def sample_devices(seed: int, edge: str, round_: int, share: float, devices: int) -> set[int]:
    """Draw which of an edge's devices take part in a round; return their positions, from 0.

    Args:
        seed: the federation's seed.
        edge: the edge's name.
        round_: the round, from 1.
        share: the share of the devices, in (0, 1].
        devices: the number of devices in the cluster.

    >>> sorted(sample_devices(1, "east", 1, 0.4, 5)), sorted(sample_devices(1, "east", 1, 1.0, 3))
    ([3, 4], [0, 1, 2])
    """
    rng = make_keyed_generator(seed, edge, round_, 0, "participation")
    order = np.argsort(rng.bit_generator.random_raw(devices), kind="stable")
    return {int(position) for position in order[: count_participants(share, devices)]}


@lru_cache(maxsize=64)
def rank_sampled_devices(
    seed: int, edge: str, round_: int, share: float, devices: int
) -> Mapping[int, int]:
    """Map each sampled device's position in the cluster to its rank among the sampled devices.

    `sample_devices` describes the arguments.

    >>> rank_sampled_devices(1, "east", 1, 0.4, 5)
    {3: 0, 4: 1}
    """
    chosen = sorted(sample_devices(seed, edge, round_, share, devices))
    return {device: rank for rank, device in enumerate(chosen)}


def encode_positions(positions: Iterable[int]) -> str:
    """Return different positions in a cluster as a hexadecimal number with a bit for each."""
    return f"{sum(1 << position for position in positions):x}"


@lru_cache(maxsize=64)
def rank_encoded_positions(text: str) -> Mapping[int, int]:
    """Map each position in a result of `encode_positions` to its rank among them.

    Raises:
        PayloadError: if the text is not such a result.

    >>> rank_encoded_positions(encode_positions({4, 1}))
    {1: 0, 4: 1}
    """
    if not text or text.strip("0123456789abcdef"):
        raise PayloadError("a malformed selection of devices")
    bits = reversed(f"{int(text, 16):b}")
    chosen = [position for position, bit in enumerate(bits) if bit == "1"]
    return {device: rank for rank, device in enumerate(chosen)}
