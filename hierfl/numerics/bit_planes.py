"""Small integers as packed bit planes, and counts of packed bits in such planes.

Plane j holds bit j of all coordinates, so one bitwise operation processes hundreds of coordinates.

`BitPlaneCounter` buffers eight vectors. Full adders (carry-save, five operations for three bits of
the same weight) then add them to the planes and produce carries for the next plane. This takes some
five operations per vector, whatever the number of vectors; half adders take two per plane. It is
the Harley-Seal population count (Mula, Kurz, Lemire 2018, arXiv 1611.07612) per column.

The planes are arrays of bytes, not of wider words: NumPy's bitwise loops are equally fast on both,
and bytes need no alignment and no special last word.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hierfl.errors import PayloadError
from hierfl.numerics.buffers import BytesLike, PackedBits, iter_blocks, view_as_uint8
from hierfl.numerics.signs import count_packed_bytes

MAX_BUFFERED_VECTORS = 8
BLOCK_BYTES = 1 << 17  # bytes of a plane that are processed at once, so that they stay in the cache


def pack_bit_planes(values: NDArray[np.unsignedinteger], count: int) -> PackedBits:
    """Return the `count` low bits of unsigned integers [d] as planes, uint8[count, ceil(d/8)]."""
    planes = np.empty((count, count_packed_bytes(values.size)), np.uint8)
    for j in range(count):
        planes[j] = np.packbits(values & values.dtype.type(1 << j), bitorder="little")
    return planes


def unpack_bit_planes(
    planes: PackedBits, d: int, dtype: DTypeLike = np.uint8
) -> NDArray[np.integer]:
    """Return the integers, `dtype`[d], of planes uint8[count, ceil(d/8)].

    `dtype` must have at least `count` bits.
    """
    values = np.zeros(d, dtype)
    for plane in planes[::-1]:
        np.add(values, values, values)  # a shift by 1: NumPy vectorizes additions, not shifts
        np.bitwise_or(values, np.unpackbits(plane, count=d, bitorder="little"), values)
    return values


def check_bit_planes(payload: BytesLike, d: int, count: int) -> PackedBits:
    """Validate that `payload` is `count` rows of d packed bits; return it as a uint8 view.

    Raises:
        PayloadError: if the length is wrong or a spare bit is set.
    """
    planes = view_as_uint8(payload)
    if planes.size != count * count_packed_bytes(d):
        raise PayloadError(
            f"{planes.size} bytes, but {count} planes of {d} bits "
            f"have {count * count_packed_bytes(d)}"
        )
    planes = planes.reshape(count, count_packed_bytes(d))
    if d % 8 and (planes[:, -1] >> (d % 8)).any():
        raise PayloadError(f"a set spare bit after the last of {d} coordinates")
    return planes


def mask_greater_than(planes: Sequence[PackedBits] | PackedBits, threshold: int) -> PackedBits:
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
    for block in iter_blocks(result.size, BLOCK_BYTES):
        part = result[block]
        for j in range(first + 1, len(planes)):
            combine = np.bitwise_and if threshold >> j & 1 else np.bitwise_or
            combine(part, planes[j][block], part)
    return result


class BitPlaneCounter:
    """Counts the bits of packed vectors, in O(log count) bits per coordinate.

    Args:
        size: the bytes of a vector.
        width: counts are modulo 2^width; None: they are exact. Weights are below `width`.
    """

    def __init__(self, size: int, width: int | None = None) -> None:
        self._size = size
        self._width = width
        self._planes: list[PackedBits] = []
        self._used_planes = 0  # planes that hold counts; the others are spare memory
        self._max_count = 0  # an upper bound of the counts
        self._buffered: list[tuple[int, PackedBits]] = []

    def add(self, vector: PackedBits, weight: int = 0) -> None:
        """Add `2**weight` where the bit of `vector` (uint8[size]) is 1.

        A writable vector is copied. A read-only vector is held by reference until `get_planes` or
        `clear`; its memory must not change until then.
        """
        self._buffered.append((weight, vector.copy() if vector.flags.writeable else vector))
        self._max_count += 1 << weight
        if len(self._buffered) == MAX_BUFFERED_VECTORS:
            self._flush_buffered()

    def get_planes(self) -> list[PackedBits]:
        """Return the counts, lowest bit first; valid until the next `add` or `clear`.

        The number of planes depends only on the weights that were added, not on the bits.
        """
        if self._buffered:
            self._flush_buffered()
        return self._planes[: self._used_planes]

    def clear(self) -> None:
        """Set all counts to 0 and keep the memory."""
        self._used_planes = self._max_count = 0
        self._buffered.clear()

    def _flush_buffered(self) -> None:
        """Add the buffered vectors to the planes."""
        needed = self._max_count.bit_length()
        if self._width is not None:
            needed = min(needed, self._width)
        while len(self._planes) < needed:
            self._planes.append(np.empty(self._size, np.uint8))
        for block in iter_blocks(self._size, BLOCK_BYTES):
            addends: list[list[PackedBits]] = [[] for _ in range(needed + 1)]  # by weight
            for weight, vector in self._buffered:
                addends[weight].append(vector[block])
            for j in range(needed):
                total = self._planes[j][block]
                if j >= self._used_planes:
                    total[:] = addends[j].pop() if addends[j] else 0
                _add_with_carries(total, addends[j], addends[j + 1])
        self._used_planes = needed
        self._buffered.clear()


def _add_with_carries(
    total: PackedBits, addends: list[PackedBits], carries: list[PackedBits]
) -> None:
    """Move bits of one weight into `total`, modulo 2, and append the carries; all are uint8[n]."""
    while addends:
        carries.append(total & addends[-1])
        total ^= addends.pop()
        if addends:  # two half adders are a full one: at most one of them has a carry
            carries[-1] |= total & addends[-1]
            total ^= addends.pop()
