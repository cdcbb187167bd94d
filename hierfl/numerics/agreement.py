"""Detects devices whose vectors are opposed to most other devices' vectors, over many steps.

In a single step, honest vectors from different data differ as much as the vectors of attackers. But
all vectors can be compared with one common direction, such as the last change of the global model.
Let s_i be the mean of sign(x_i) sign(direction) over the coordinates. Over many steps, the product
s_i s_j has a mean near zero or above it for two honest devices, and a negative mean for an honest
device and an attacker that reverses its vector. The direction need not reduce the loss.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import product

import numpy as np
from numpy.typing import NDArray

from hierfl.numerics import signs
from hierfl.numerics.buffers import PackedBits, Vector, iter_blocks

BLOCK_COORDINATES = 1 << 18
"""Coordinates per block; float32 adds this many signs exactly, in any order."""

MAX_DEVICES_FOR_EXHAUSTIVE_SEARCH = 10
"""For up to this number of devices, all partitions into two groups are tried."""

MIN_RELATIVE_PRODUCT = 0.75
"""The minimum significant absolute mean product of a device with the others, relative
to the mean magnitude of all products.
"""

MIN_STANDARD_DEVIATIONS = 5.0
"""The minimum sum of products, in standard deviations: 25 steps with equal products. Steps in one
direction are not independent, so the true significance is lower.
"""

ALWAYS_SIGNIFICANT_SUM = 0.15
"""A sum of products over steps that is significant whatever its standard deviation. Attackers that
move the model far reach it in one step, those with s = 0.1 in 15 steps."""

DevicePairMatrix = NDArray[np.float64]
"""[K, K], symmetric, with a diagonal of zeros."""


def compute_sign_agreement(
    d: int, vectors: Sequence[Callable[[slice], Vector]], direction: PackedBits
) -> NDArray[np.float64]:
    """Return each vector's mean sign agreement s with a direction, float64[K] in [-1, 1].

    Coordinates that are 0 contribute 0.

    Args:
        d: the number of coordinates.
        vectors: functions that return the coordinates of a slice, float32[n]. The slice begins at
            a multiple of 8.
        direction: packed signs of d coordinates.
    """
    total = np.zeros(len(vectors))
    for block in iter_blocks(d, BLOCK_COORDINATES):
        part = direction[block.start // 8 : signs.count_packed_bytes(block.stop)]
        part_signs = signs.unpack(part, block.stop - block.start)
        total += [float(np.dot(np.sign(vector(block)), part_signs)) for vector in vectors]
    return total / max(d, 1)


def compute_pair_products(s: NDArray[np.float64]) -> DevicePairMatrix:
    """Return s_i * s_j for each pair of devices' agreement scores; 0 on the diagonal."""
    products: DevicePairMatrix = np.multiply.outer(s, s)
    np.fill_diagonal(products, 0)
    return products


def find_opposed_devices(
    sums: DevicePairMatrix, squares: DevicePairMatrix, previously_opposed: NDArray[np.bool_]
) -> NDArray[np.bool_]:
    """Return which devices are opposed to most others, bool[K]; always fewer than half.

    A device's score s_i is how well its signs agree with a common direction. The product s_i s_j of
    two devices is negative if one agrees and the other disagrees.

    The devices are partitioned into two groups. The partition maximizes the sum of the products
    within the groups minus the sum of those between them, similar to the clustering by cosine
    similarity of Sattler et al. 2020, "On the Byzantine Robustness of Clustered Federated
    Learning". A device of the smaller group is opposed if its products with the larger group are
    significantly negative (see `MIN_RELATIVE_PRODUCT`, `MIN_STANDARD_DEVIATIONS`,
    `ALWAYS_SIGNIFICANT_SUM`). A device remains opposed until its products with all devices that are
    not opposed are significantly positive.

    Args:
        sums: the sums of `compute_pair_products` over steps.
        squares: the sums of their squares.
        previously_opposed: the result of the previous step.

    >>> step, nobody = compute_pair_products(np.array([0.2, 0.1, -0.3])), np.zeros(3, np.bool_)
    >>> find_opposed_devices(90 * step, 90 * step**2, nobody)
    array([False, False,  True])
    >>> find_opposed_devices(step, step**2, nobody)
    array([False, False, False])
    >>> step = compute_pair_products(np.array([-0.3, 0.2, 0.1, 0, 0, 0]))  # three never voted
    >>> np.flatnonzero(find_opposed_devices(90 * step, 90 * step**2, np.zeros(6, np.bool_)))
    array([0])
    """
    # Devices that have never voted here, such as possible guests, belong to neither group.
    has_voted = squares.any(axis=1)
    if has_voted.any() and not has_voted.all():
        pairs = np.ix_(has_voted, has_voted)
        opposed = np.zeros_like(previously_opposed)
        opposed[has_voted] = find_opposed_devices(
            sums[pairs], squares[pairs], previously_opposed[has_voted]
        )
        return opposed
    larger = _find_larger_group(sums)
    now_opposed = previously_opposed & ~(
        _compute_significance(sums, squares, ~previously_opposed) > 1
    )
    now_opposed |= ~larger & (_compute_significance(sums, squares, larger) < -1)
    return now_opposed if 2 * now_opposed.sum() < len(sums) else previously_opposed


def _compute_significance(
    sums: DevicePairMatrix, squares: DevicePairMatrix, others: NDArray[np.bool_]
) -> NDArray[np.float64]:
    """Return the agreement with some others, float64[K]; above 1 or below -1 it is significant."""
    count = len(sums)
    members = int(others.sum())
    mean_magnitude = np.abs(sums).sum() / max(count * (count - 1), 1)
    deviation = np.sqrt(members * squares[:, others].sum(axis=1))
    significant = np.minimum(MIN_STANDARD_DEVIATIONS * deviation, ALWAYS_SIGNIFICANT_SUM * members)
    limit = np.maximum(MIN_RELATIVE_PRODUCT * mean_magnitude * members, significant)
    total = sums[:, others].sum(axis=1)
    ratio: NDArray[np.float64] = np.divide(total, limit, out=np.zeros(count), where=limit > 0)
    return ratio


def _find_larger_group(sums: DevicePairMatrix) -> NDArray[np.bool_]:
    """Return which devices are in the larger group; of equal groups, the first device's."""
    count = len(sums)
    if count <= MAX_DEVICES_FOR_EXHAUSTIVE_SEARCH:
        sides = np.array([(1, *rest) for rest in product((1, -1), repeat=count - 1)], np.float64)
        side = sides[np.argmax(((sides @ sums) * sides).sum(axis=1))]
    else:
        side = _improve_partition(sums, np.ones(count))
    larger: NDArray[np.bool_] = side > 0
    return larger if 2 * larger.sum() >= count else ~larger


def _improve_partition(sums: DevicePairMatrix, side: NDArray[np.float64]) -> NDArray[np.float64]:
    """Move one device at a time to the other group, as long as this improves the partition."""
    for _ in range(4 * len(side)):
        gain = side * (sums @ side)
        worst = int(np.argmin(gain))
        if gain[worst] >= 0:
            break
        side[worst] = -side[worst]
    return side
