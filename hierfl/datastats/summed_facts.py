"""Encodes data statistics (counts, means, variances) so that an edge learns only their sum.

Each device openly sends the names of its columns and classes and the shape and time step of its
data, but no statistic. Statistics are fixed-point numbers, wide enough for the sums of squares of
any features that occur. A number is sent as `LIMBS_PER_NUMBER` limbs of 32 bits, each in a 64-bit
word, so that words can be added without a carry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from hierfl.datastats.facts import Facts, FeatureMoments, merge_facts
from hierfl.datastats.name_matching import normalize_class_name
from hierfl.protocol.typed_json import MAX_COUNT

LimbArray = NDArray[np.uint64]

LIMBS_PER_NUMBER = 12
LIMB_BITS = 32
FRACTION_BITS = 160
"""The number of bits after the binary point of a fixed-point number."""

SIGN_OFFSET = 1 << LIMBS_PER_NUMBER * LIMB_BITS - 9
"""The offset that makes each number non-negative. Sums of up to 2^8 numbers are exact."""


def strip_statistics(facts: Facts) -> Facts:
    """Return a data summary without statistics: all counts are 1, and all moments are 0."""
    return replace(
        facts,
        examples=1,
        inputs=_make_zero_moments(facts.inputs),
        targets=_make_zero_moments(facts.targets),
        counts=tuple(1 for _ in facts.counts),
        profile=facts.profile and replace(facts.profile, ranges={}),
    )


def encode_statistics(facts: Facts, cluster_facts: Facts) -> LimbArray:
    """Encode a device's data statistics as fixed-point integers, for a secure (masked) sum.

    Args:
        facts: the summary of the device's data.
        cluster_facts: the merged `strip_statistics` of all devices of the cluster, which defines
            the order of columns and classes.
    """
    aligned = facts.arranged(cluster_facts.columns)
    numbers = [facts.examples << FRACTION_BITS]
    for blank, own in (
        (cluster_facts.inputs, aligned.inputs),
        (cluster_facts.targets, aligned.targets),
    ):
        if blank is not None:
            numbers += _moments_to_sums(own, blank)
    if cluster_facts.counts:
        found = {
            normalize_class_name(str(label)): count
            for label, count in zip(facts.labels, facts.counts, strict=False)
        }
        numbers += [
            found.get(normalize_class_name(str(one)), 0) << FRACTION_BITS
            for one in cluster_facts.labels
        ]
    return _to_limbs(numbers)


def decode_statistics(cluster_facts: Facts, total: LimbArray, devices: int) -> Facts:
    """Return a cluster's data summary from the sum of its devices' encoded statistics.

    Args:
        cluster_facts: see `encode_statistics`.
        total: the sum of the devices' `encode_statistics`.
        devices: the number of devices.
    """
    numbers = iter(_from_limbs(total, devices))
    examples = _decode_count(next(numbers))
    inputs, targets = (
        _sums_to_moments(blank, numbers) for blank in (cluster_facts.inputs, cluster_facts.targets)
    )
    counts = (
        tuple(next(numbers) >> FRACTION_BITS for _ in cluster_facts.labels)
        if cluster_facts.counts
        else ()
    )
    return replace(cluster_facts, examples=examples, inputs=inputs, targets=targets, counts=counts)


def merge_as_secure_sum(facts: Mapping[str, Facts]) -> Facts:
    """Merge devices' data summaries with the same rounding as an edge with `secure-sum`.

    Raises:
        FactsConflict: see `merge_facts`.
    """
    common = merge_facts({name: strip_statistics(one) for name, one in facts.items()})
    total = np.zeros(1, np.uint64)
    for one in facts.values():
        total = total + encode_statistics(one, common)
    return decode_statistics(common, total, len(facts))


def _make_zero_moments(moments: FeatureMoments | None) -> FeatureMoments | None:
    if moments is None:
        return None
    zeros = (0.0,) * len(moments.mean)
    return FeatureMoments(1, zeros, zeros, (0,) * len(moments.missing))


def _moments_to_sums(moments: FeatureMoments | None, blank: FeatureMoments) -> list[int]:
    """Return the count and each feature's sum, sum of squares and, like `blank`, missing values."""
    if moments is None:
        return [0] * (1 + 2 * len(blank.mean) + len(blank.missing))
    sums = []
    squares = []
    for count, mean, m2 in zip(
        moments.count_known().tolist(), moments.mean, moments.m2, strict=True
    ):
        # Exact integer arithmetic, with mean = a / b and m2 = c / d.
        a, b = mean.as_integer_ratio()
        c, d = m2.as_integer_ratio()
        sums.append((count * a << FRACTION_BITS) // b)
        squares.append((count * a * a << FRACTION_BITS) // (b * b) + (c << FRACTION_BITS) // d)
    missing = (moments.count - moments.count_known()).tolist() if blank.missing else ()
    return [moments.count << FRACTION_BITS, *sums, *squares, *missing]


def _sums_to_moments(blank: FeatureMoments | None, numbers: Iterable[int]) -> FeatureMoments | None:
    if blank is None:
        return None
    taken = iter(numbers)
    count = _decode_count(next(taken))
    features = len(blank.mean)
    sums = [next(taken) for _ in range(features)]
    squares = [next(taken) for _ in range(features)]
    missing = tuple(min(max(0, next(taken)), count) for _ in blank.missing)
    scaled_counts = [max(1, count - each) << FRACTION_BITS for each in missing or [0] * features]
    mean = tuple(each / scaled for each, scaled in zip(sums, scaled_counts, strict=True))
    m2 = tuple(
        max(0, square * scaled_count - each * each) / (scaled_count << FRACTION_BITS)
        for each, square, scaled_count in zip(sums, squares, scaled_counts, strict=True)
    )
    return FeatureMoments(count, mean, m2, missing)


def _decode_count(number: int) -> int:
    return min(max(1, number >> FRACTION_BITS), MAX_COUNT)


def _to_limbs(numbers: Sequence[int]) -> LimbArray:
    limited = (
        min(max(number, 1 - SIGN_OFFSET), SIGN_OFFSET - 1) + SIGN_OFFSET for number in numbers
    )
    data = b"".join(
        number.to_bytes(LIMBS_PER_NUMBER * LIMB_BITS // 8, "little") for number in limited
    )
    return np.frombuffer(data, "<u4").astype(np.uint64)


def _from_limbs(total: LimbArray, devices: int) -> list[int]:
    rows = total.reshape(-1, LIMBS_PER_NUMBER).tolist()
    return [
        sum(limb << LIMB_BITS * place for place, limb in enumerate(row)) - devices * SIGN_OFFSET
        for row in rows
    ]
