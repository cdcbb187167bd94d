"""Wide fixed-point numbers as 64-bit words that can be added without a carry.

A number is `LIMBS_PER_NUMBER` limbs of 32 bits, each in a word of its own.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

LimbArray = NDArray[np.uint64]

LIMBS_PER_NUMBER = 12
LIMB_BITS = 32
FRACTION_BITS = 160
"""The number of bits after the binary point of a fixed-point number."""

SIGN_OFFSET = 1 << LIMBS_PER_NUMBER * LIMB_BITS - 9
"""The offset that makes each number non-negative; larger magnitudes are limited to it."""


def float_to_wide(value: float) -> int:
    """Return a finite number in units of 2^-`FRACTION_BITS`, rounded down."""
    numerator, denominator = value.as_integer_ratio()
    return (numerator << FRACTION_BITS) // denominator


def split_into_limbs(numbers: Sequence[int]) -> LimbArray:
    """Return the words of some numbers, uint64 [n * `LIMBS_PER_NUMBER`]."""
    limited = (
        min(max(number, 1 - SIGN_OFFSET), SIGN_OFFSET - 1) + SIGN_OFFSET for number in numbers
    )
    data = b"".join(
        number.to_bytes(LIMBS_PER_NUMBER * LIMB_BITS // 8, "little") for number in limited
    )
    return np.frombuffer(data, "<u4").astype(np.uint64)


def join_summed_limbs(total: LimbArray, terms: int) -> list[int]:
    """Return the sums of the numbers, given the sum of `terms` results of `split_into_limbs`."""
    rows = total.reshape(-1, LIMBS_PER_NUMBER).tolist()
    return [
        sum(limb << LIMB_BITS * place for place, limb in enumerate(row)) - terms * SIGN_OFFSET
        for row in rows
    ]
