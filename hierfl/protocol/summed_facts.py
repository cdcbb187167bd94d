"""Facts of a cluster whose figures are only known as a sum: counts, means and deviations.

Each device tells the names of its columns and classes, and the shape of its data, but no figure.
Figures are numbers with a fixed point, wide enough for sums of squares of any features that occur.
A number is sent as `LIMBS` words of 32 bits, so that words can be added without a carry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from hierfl.protocol.facts import Facts, Moments, merge
from hierfl.protocol.names import class_key
from hierfl.protocol.typed_json import MAX_COUNT

Words = NDArray[np.uint64]

LIMBS, LIMB_BITS = 12, 32
FRACTION = 160
"""Bits of a number behind the point."""

OFFSET = 1 << LIMBS * LIMB_BITS - 9
"""Is added to each number, so that none is negative. Sums of up to 2^8 numbers are exact."""


def without_figures(facts: Facts) -> Facts:
    """Return the same facts, as if there were one sample of each class, with features of 0."""
    return replace(
        facts,
        examples=1,
        inputs=_blank(facts.inputs),
        targets=_blank(facts.targets),
        counts=tuple(1 for _ in facts.counts),
    )


def figures(facts: Facts, common: Facts) -> Words:
    """Return the figures of a device.

    Args:
        facts: its facts.
        common: those of its cluster, merged `without_figures`.
    """
    here = facts.arranged(common.columns)
    numbers = [facts.examples << FRACTION]
    for blank, own in ((common.inputs, here.inputs), (common.targets, here.targets)):
        if blank is not None:
            numbers += _sums(own, len(blank.mean))
    if common.counts:
        found = {
            class_key(str(label)): count
            for label, count in zip(facts.labels, facts.counts, strict=False)
        }
        numbers += [found.get(class_key(str(one)), 0) << FRACTION for one in common.labels]
    return _to_words(numbers)


def with_figures(common: Facts, total: Words, devices: int) -> Facts:
    """Return the facts of a cluster.

    Args:
        common: see `figures`.
        total: the sum of the figures.
        devices: the number of devices.
    """
    numbers = iter(_from_words(total, devices))
    examples = _count(next(numbers))
    inputs, targets = (_moments(blank, numbers) for blank in (common.inputs, common.targets))
    counts = tuple(next(numbers) >> FRACTION for _ in common.labels) if common.counts else ()
    return replace(common, examples=examples, inputs=inputs, targets=targets, counts=counts)


def summed(facts: Mapping[str, Facts]) -> Facts:
    """Return the facts of a cluster, as its edge gets them.

    Raises:
        FactsConflict: see `merge`.
    """
    common = merge({name: without_figures(one) for name, one in facts.items()})
    total = np.zeros(1, np.uint64)
    for one in facts.values():
        total = total + figures(one, common)
    return with_figures(common, total, len(facts))


def _blank(moments: Moments | None) -> Moments | None:
    if moments is None:
        return None
    zeros = (0.0,) * len(moments.mean)
    return Moments(1, zeros, zeros)


def _sums(moments: Moments | None, features: int) -> list[int]:
    """Return the count, the sum of each feature, and the sum of its squares."""
    if moments is None:
        return [0] * (1 + 2 * features)
    count, sums, squares = moments.count, [], []
    for mean, m2 in zip(moments.mean, moments.m2, strict=True):
        (a, b), (c, d) = mean.as_integer_ratio(), m2.as_integer_ratio()
        sums.append((count * a << FRACTION) // b)
        squares.append((count * a * a << FRACTION) // (b * b) + (c << FRACTION) // d)
    return [count << FRACTION, *sums, *squares]


def _moments(blank: Moments | None, numbers: Iterable[int]) -> Moments | None:
    if blank is None:
        return None
    taken = iter(numbers)
    count, features = _count(next(taken)), len(blank.mean)
    sums = [next(taken) for _ in range(features)]
    squares = [next(taken) for _ in range(features)]
    one = count << FRACTION
    mean = tuple(each / one for each in sums)
    m2 = tuple(
        max(0, square * one - each * each) / (one << FRACTION)
        for each, square in zip(sums, squares, strict=True)
    )
    return Moments(count, mean, m2)


def _count(number: int) -> int:
    return min(max(1, number >> FRACTION), MAX_COUNT)


def _to_words(numbers: Sequence[int]) -> Words:
    limited = (min(max(number, 1 - OFFSET), OFFSET - 1) + OFFSET for number in numbers)
    data = b"".join(number.to_bytes(LIMBS * LIMB_BITS // 8, "little") for number in limited)
    return np.frombuffer(data, "<u4").astype(np.uint64)


def _from_words(total: Words, devices: int) -> list[int]:
    rows = total.reshape(-1, LIMBS).tolist()
    return [
        sum(limb << LIMB_BITS * place for place, limb in enumerate(row)) - devices * OFFSET
        for row in rows
    ]
