"""Small integers as packed bit planes: plane j holds bit j of all coordinates."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hierfl.errors import PayloadError
from hierfl.numerics.buffers import Bits, BytesLike, as_bytes, blocks
from hierfl.numerics.signs import packed_size

BLOCK = 1 << 17  # bytes


def to_planes(values: NDArray[np.unsignedinteger], count: int) -> Bits:
    """Return the `count` low bits of unsigned integers [d] as planes, uint8[count, ceil(d/8)]."""
    planes = np.empty((count, packed_size(values.size)), np.uint8)
    for j in range(count):
        planes[j] = np.packbits(values & values.dtype.type(1 << j), bitorder="little")
    return planes


def from_planes(planes: Bits, d: int, dtype: DTypeLike = np.uint8) -> NDArray[np.integer]:
    """Return the integers, `dtype`[d], of planes uint8[count, ceil(d/8)].

    `dtype` must have at least `count` bits.
    """
    values = np.zeros(d, dtype)
    for plane in planes[::-1]:
        np.add(values, values, values)  # a shift by 1: NumPy vectorizes additions, not shifts
        np.bitwise_or(values, np.unpackbits(plane, count=d, bitorder="little"), values)
    return values


def check_planes(payload: BytesLike, d: int, count: int) -> Bits:
    """Return `payload` as a view, uint8[count, ceil(d/8)].

    Raises:
        PayloadError: if the length is wrong or a spare bit is set.
    """
    planes = as_bytes(payload)
    if planes.size != count * packed_size(d):
        raise PayloadError(
            f"{planes.size} bytes, but {count} planes of {d} bits have {count * packed_size(d)}"
        )
    planes = planes.reshape(count, packed_size(d))
    if d % 8 and (planes[:, -1] >> (d % 8)).any():
        raise PayloadError(f"a set spare bit after the last of {d} coordinates")
    return planes


def above(planes: Sequence[Bits] | Bits, threshold: int) -> Bits:
    """Return packed bits: 1 where the integer is greater than `threshold`, which is at least 0.

    From the lowest plane up, the result is combined with each plane: by AND where the threshold's
    bit is 1, by OR where it is 0. Planes below the lowest 0 of the threshold cannot change it.

    Args:
        planes: the integers, count x uint8[n].
        threshold: the value to compare with.
    """
    if threshold >= (1 << len(planes)) - 1:  # the largest integer that the planes can hold
        return np.zeros(len(planes[0]), np.uint8)
    first = (~threshold & (threshold + 1)).bit_length() - 1
    result = planes[first].copy()
    for block in blocks(result.size, BLOCK):
        part = result[block]
        for j in range(first + 1, len(planes)):
            combine = np.bitwise_and if threshold >> j & 1 else np.bitwise_or
            combine(part, planes[j][block], part)
    return result
