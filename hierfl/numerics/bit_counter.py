"""Counts packed bits per coordinate, in bit planes.

Plane j holds bit j of all counts, so one bitwise operation processes hundreds of coordinates.
Vectors are buffered until there are eight. Full adders (carry-save, five operations for three bits
of the same weight) then add them to the planes and produce carries for the next plane. This takes
about five operations per vector, whatever the number of vectors; half adders take two per plane.
It is the Harley-Seal population count (Mula, Kurz, Lemire 2018, arXiv 1611.07612) per column.

The planes are arrays of bytes, not of wider words: NumPy's bitwise loops are equally fast on both,
and bytes need no alignment and no special last word.
"""

from __future__ import annotations

import numpy as np

from hierfl.numerics.buffers import Bits, blocks

BATCH = 8  # buffered vectors
BLOCK = 1 << 17  # bytes of a plane that are processed at once, so that they stay in the cache


class BitCounter:
    """Counts the bits of packed vectors, in O(log count) bits per coordinate.

    Args:
        size: the bytes of a vector.
        width: counts are modulo 2^width; None: they are exact. Weights are below it.
    """

    def __init__(self, size: int, width: int | None = None) -> None:
        self._size = size
        self._width = width
        self._planes: list[Bits] = []
        self._used = 0  # planes that hold counts; the others are spare memory
        self._limit = 0  # an upper bound of the counts
        self._buffered: list[tuple[int, Bits]] = []

    def add(self, vector: Bits, weight: int = 0) -> None:
        """Add `2**weight` where the bit of `vector` (uint8[size]) is 1.

        A writable vector is copied. A read-only vector is held by reference until `planes` or
        `clear`; its memory must not change until then.
        """
        self._buffered.append((weight, vector.copy() if vector.flags.writeable else vector))
        self._limit += 1 << weight
        if len(self._buffered) == BATCH:
            self._fold()

    def planes(self) -> list[Bits]:
        """Return the counts, lowest bit first; valid until the next `add` or `clear`.

        The number of planes depends only on the weights that were added, not on the bits.
        """
        if self._buffered:
            self._fold()
        return self._planes[: self._used]

    def clear(self) -> None:
        """Set all counts to 0 and keep the memory."""
        self._used = self._limit = 0
        self._buffered.clear()

    def _fold(self) -> None:
        """Add the buffered vectors to the planes."""
        needed = self._limit.bit_length()
        if self._width is not None:
            needed = min(needed, self._width)
        while len(self._planes) < needed:
            self._planes.append(np.empty(self._size, np.uint8))
        for block in blocks(self._size, BLOCK):
            addends: list[list[Bits]] = [[] for _ in range(needed + 1)]  # by weight
            for weight, vector in self._buffered:
                addends[weight].append(vector[block])
            for j in range(needed):
                total = self._planes[j][block]
                if j >= self._used:
                    total[:] = addends[j].pop() if addends[j] else 0
                _add(total, addends[j], addends[j + 1])
        self._used = needed
        self._buffered.clear()


def _add(total: Bits, addends: list[Bits], carries: list[Bits]) -> None:
    """Move bits of one weight into `total`, modulo 2, and append the carries; all are uint8[n]."""
    while addends:
        carries.append(total & addends[-1])
        total ^= addends.pop()
        if addends:  # two half adders are a full one: at most one of them has a carry
            carries[-1] |= total & addends[-1]
            total ^= addends.pop()
