"""The signs with which devices vote on coordinates for which they have no gradient.

A ballot has one bit per coordinate, and neither value means "no vote". If all devices voted +
there, weights without a gradient would drift, and the one device that has a gradient would be
outvoted. So the votes of devices without a gradient cancel each other:

- Between the K devices that take part in a round. On each coordinate they stand in a circle, of
  which about one half votes - and the other half +. There is no tie: the sum of all is +1 or -1,
  or +2 or -2 if K is even. The order on the circle and its rotation differ between coordinates.
- Between steps. In the next step all signs are the opposite ones; then the circle turns.

So a weight without a gradient moves to and fro. If only one device has a gradient, the weight moves
with the mean speed lr (K + 1) / (2 K) in its direction, or lr (K + 2) / (4 K) if K is even.
"""

from __future__ import annotations

from functools import lru_cache
from zlib import crc32

import numpy as np

from hierfl.numerics.buffers import Vector

PATTERN_COORDINATES = 1 << 12
"""The number of coordinates after which the signs repeat."""

MIN_NONZERO_MAGNITUDE = np.finfo(np.float32).smallest_normal
"""The smallest magnitude that does not count as 0.

Some hardware flushes smaller (subnormal) values to 0. On other hardware, a decaying momentum stays
subnormal and never reaches 0, because it is rounded up.
"""


def locate_zero_signs(seed: int, round_: int, step: int) -> tuple[int, bool]:
    """Return a step's arguments `turn` and `opposite` of `make_cancelling_thresholds`."""
    # With an odd number of steps, a round's last step is paired with the next round's last step.
    turn = crc32(f"{seed} {(round_ + 1) // 2} {(step + 1) // 2}".encode())
    return turn, (round_ + step) % 2 == 1


def make_cancelling_thresholds(device: int, devices: int, turn: int, opposite: bool) -> Vector:
    """Return thresholds for `signs.pack` with which the devices' votes on zeros cancel out.

    A value below its threshold gets the sign -. The threshold is
    `MIN_NONZERO_MAGNITUDE` where a 0 counts as negative, and -`MIN_NONZERO_MAGNITUDE` where
    it counts as positive.

    Args:
        device: the device's position among those that take part, from 0.
        devices: K, their number.
        turn: a number that determines the circles; equal at all devices of the cluster.
        opposite: whether this is the second of two steps with opposite signs.

    Returns:
        float32[PATTERN_COORDINATES]

    >>> votes = [make_cancelling_thresholds(k, 3, 0, False)[:6] > 0 for k in range(3)]
    >>> np.sum(votes, axis=0)  # of 3 devices without a gradient, 1 or 2 vote -
    array([2, 2, 1, 2, 2, 2])
    """
    start = turn % PATTERN_COORDINATES
    tile = _build_threshold_pattern(device, devices)[start : start + PATTERN_COORDINATES]
    return -tile if opposite else tile


@lru_cache(maxsize=4096)
def _build_threshold_pattern(device: int, devices: int) -> Vector:
    """Return a device's thresholds twice in a row, float32[2 * PATTERN_COORDINATES]."""
    raw = np.random.PCG64(devices).random_raw(3 * PATTERN_COORDINATES).reshape(
        3, PATTERN_COORDINATES
    ) >> np.uint64(1)
    order, rotation, coin = raw.astype(np.int64)
    strides = np.flatnonzero(np.gcd(np.arange(devices + 1), devices) == 1)  # each visits all places
    circle_position = (strides[order % strides.size] * device + rotation) % devices
    fewer = (devices - 1) // 2
    negative = circle_position < np.where(coin % 2, fewer, devices - fewer)
    tile = np.where(negative, MIN_NONZERO_MAGNITUDE, -MIN_NONZERO_MAGNITUDE).astype(np.float32)
    return np.concatenate([tile, tile])


HALF_NEGATIVE_ZERO_THRESHOLDS = np.where(
    make_cancelling_thresholds(0, 1, 0, opposite=False) > 0,
    np.finfo(np.float32).smallest_subnormal,
    np.float32(0),
)
"""With these thresholds, about every second 0 counts as negative, and nothing else is taken for 0.
The thresholds are for a single vector, whose residual corrects these signs later."""
