"""Masked ballots: small integers as bit planes modulo 2^r, and words modulo 2^64.

A ballot's integers are votes, of which the edge needs the counts. The words are figures beside
them, such as the loss, as fixed-point numbers. The first word is always 1: if the masks cancel, the
first word of the sum is the number of ballots.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from numpy.typing import NDArray

from hierfl.errors import PayloadError
from hierfl.numerics.bit_planes import BitCounter, check_planes
from hierfl.numerics.buffers import Bits, frozen
from hierfl.numerics.signs import packed_size

Words = NDArray[np.uint64]

U64 = np.dtype("<u8")

FRACTION = 30
"""Bits behind the point of a fixed-point number."""


def to_words(values: NDArray[np.float64], devices: int) -> Words:
    """Return numbers as fixed-point words, of which `devices` can be added.

    Numbers that are too large are limited; those that are not finite become 0 or the limit.
    """
    limit = 2.0 ** (62 - FRACTION) / devices
    limited = np.clip(np.nan_to_num(values), -limit, limit)
    return np.rint(limited * 2.0**FRACTION).astype(np.int64).view(np.uint64)


def from_words(words: Words) -> NDArray[np.float64]:
    """Return the numbers of fixed-point words, or of their sum."""
    return words.view(np.int64).astype(np.float64) * 2.0**-FRACTION


def hide(
    planes: Sequence[Bits],
    words: Words,
    d: int,
    r: int,
    added: Sequence[bytes],
    subtracted: Sequence[bytes],
) -> bytes:
    """Return a masked ballot.

    Args:
        planes: the bit planes of its integers, each uint8[ceil(d/8)], lowest first; at most r.
        words: its words, without the first one.
        d: the number of its integers.
        r: the bits of the sum of the integers.
        added: the keys of the masks that are added.
        subtracted: those of the masks that are subtracted.

    Returns:
        r planes and the words, little endian.
    """
    size = packed_size(d)
    total = BitCounter(size, r)
    figures = np.concatenate([np.ones(1, np.uint64), words])
    for weight, plane in enumerate(planes):
        total.add(plane, weight)
    for keys, sign in ((added, False), (subtracted, True)):
        for key in keys:
            mask, beside = _mask(key, r, size, len(figures))
            figures = figures - beside if sign else figures + beside
            for weight in range(r):
                total.add(frozen(~mask[weight]) if sign else mask[weight], weight)
    ones = frozen(np.full(size, 0xFF, np.uint8))
    for weight in range(r):  # -x is ~x + 1
        if len(subtracted) >> weight & 1:
            total.add(ones, weight)
    found = total.planes()
    if d % 8:
        for plane in found:
            plane[-1] &= (1 << d % 8) - 1
    parts = [*(plane.tobytes() for plane in found), figures.astype(U64, copy=False).tobytes()]
    return b"".join(parts)


def _mask(key: bytes, r: int, size: int, words: int) -> tuple[Bits, Words]:
    """Return the masks of r planes and of some words: the keystream of ChaCha20 (RFC 8439)."""
    stream = Cipher(ChaCha20(key, bytes(16)), mode=None).encryptor()
    data = stream.update(bytes(r * size + 8 * words))
    planes = np.frombuffer(data, np.uint8, r * size).reshape(r, size)
    return planes, np.frombuffer(data, U64, words, r * size).astype(np.uint64, copy=False)


class MaskedSum:
    """Adds masked ballots.

    Args:
        d: the number of integers of a ballot.
        r: the bits of the sum of the integers.
        words: the number of its words, without the first one.
    """

    def __init__(self, d: int, r: int, words: int) -> None:
        self._d = d
        self._r = r
        self._counts = BitCounter(packed_size(d), r)
        self._figures = np.zeros(1 + words, np.uint64)
        self._ballots = 0

    def add(self, ballot: bytes) -> None:
        """Add the result of `hide`.

        Raises:
            PayloadError: if the bytes cannot be one; nothing is added then.
        """
        size = self._r * packed_size(self._d)
        if len(ballot) != size + 8 * self._figures.size:
            raise PayloadError(f"a masked ballot of {len(ballot)} bytes")
        planes = check_planes(memoryview(ballot)[:size], self._d, self._r)
        for weight, plane in enumerate(planes):
            self._counts.add(plane, weight)
        self._figures = self._figures + np.frombuffer(ballot, U64, -1, size)
        self._ballots += 1

    def result(self) -> tuple[list[Bits], Words]:
        """Return the planes of the sums of the integers, and the sums of the words.

        Raises:
            PayloadError: if the masks do not cancel.
        """
        if self._figures[0] != self._ballots:
            raise PayloadError("masked ballots whose masks do not cancel")
        return self._counts.planes(), self._figures[1:]
