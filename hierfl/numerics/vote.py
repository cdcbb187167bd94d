"""The majority vote on packed signs, without unpacking them."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hierfl.errors import PayloadError
from hierfl.numerics.bit_planes import BitCounter, above, check_planes
from hierfl.numerics.buffers import Bits, BytesLike, as_bytes, frozen
from hierfl.numerics.signs import check, packed_size


class SignSum:
    """Adds up sign vectors of `d` coordinates, for a `VoteCounter` of another node."""

    def __init__(self, d: int) -> None:
        self.d = d
        self.voters = 0
        self._negatives = BitCounter(packed_size(d))

    def add(self, packed: bytes) -> None:
        """Add a sign vector."""
        self._negatives.add(as_bytes(packed))
        self.voters += 1

    def result(self) -> bytes:
        """Return how many are negative, per coordinate, as bit planes.

        The number of planes depends only on that of the vectors.
        """
        return b"".join(plane.tobytes() for plane in self._negatives.planes())


class VoteCounter(SignSum):
    r"""Counts the negative signs of `d` coordinates over any number of voters.

    The order of the votes does not matter. It uses O(log voters) bits of memory per coordinate.

    >>> votes = VoteCounter(3)
    >>> for ballot in (b"\x01", b"\x03", b"\x02", b"\x01"):
    ...     votes.add(ballot)
    >>> bits, ties = votes.majority()
    >>> bits, ties
    (array([1], dtype=uint8), array([2], dtype=uint8))
    >>> break_ties(bits, ties, b"\x06")
    array([3], dtype=uint8)
    >>> votes.add(b"\x06")  # one more vote decides the ties, and nothing else
    >>> votes.majority()
    (array([3], dtype=uint8), None)
    """

    def add(self, packed: BytesLike) -> None:
        """Count one sign vector.

        A read-only buffer (`bytes`) is held by reference until the next `majority` or `clear`; a
        writable one is copied.

        Raises:
            PayloadError: if `packed` is not `d` packed bits; nothing is counted.
        """
        self._negatives.add(check(packed, self.d))
        self.voters += 1

    def add_sum(self, planes: Sequence[Bits], voters: int) -> None:
        """Count several sign vectors at once.

        Args:
            planes: how many of them are negative, per coordinate, as bit planes; see `BitCounter`.
            voters: their number.
        """
        for weight, plane in enumerate(planes):
            self._negatives.add(plane, weight)
        self.voters += voters

    def majority(self) -> tuple[Bits, Bits | None]:
        """Return the packed sign of the sum of the sign vectors, and where that sum is 0.

        Returns:
            bits: uint8[ceil(d/8)], read-only; 1 where more than half of the votes are negative,
                so 0 in a tie.
            ties: the same, 1 where exactly half of the votes are negative; None if the number of
                voters is odd.

        Raises:
            ValueError: if there are no votes.
        """
        if not self.voters:
            raise ValueError("there are no votes")
        planes, half = self._negatives.planes(), self.voters // 2
        bits = above(planes, half)
        if self.voters % 2:
            return frozen(bits), None
        ties = above(planes, half - 1)
        return frozen(bits), frozen(np.bitwise_xor(ties, bits, out=ties))

    def clear(self) -> None:
        """Start a new vote and keep the memory."""
        self._negatives.clear()
        self.voters = 0


def check_sum(planes: bytes, d: int, voters: int) -> Bits:
    """Return the result of `SignSum` as a view, uint8[r, ceil(d/8)].

    Raises:
        PayloadError: if it is no sum of so many vectors of `d` signs.
    """
    checked = check_planes(planes, d, voters.bit_length())
    if above(checked, voters).any():
        raise PayloadError(f"a sum of more than {voters} ballots")
    return checked


def break_ties(bits: BytesLike, ties: BytesLike | None, replacement: BytesLike) -> Bits:
    """Return `bits`, with the bits where `ties` is 1 replaced by those of `replacement`.

    All have the same length. The result is read-only. The spare bits of `replacement` are ignored.
    """
    chosen = np.frombuffer(bits, np.uint8).copy()
    if ties is not None:
        change = np.bitwise_xor(chosen, np.frombuffer(replacement, np.uint8))
        change &= np.frombuffer(ties, np.uint8)
        chosen ^= change
    return frozen(chosen)
