"""Lossless coding of integers that are mostly near zero, with the Huffman coder of `zlib`.

A *block* is its length as uint32, and a raw deflate stream. All numbers are little-endian.
"""

from __future__ import annotations

import struct
import zlib
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hierfl.errors import PayloadError

Integers = NDArray[np.signedinteger[Any]]

_LARGE = 3  # the two bits of an integer other than -1, 0 and 1
_QUARTETS = ((np.arange(256)[:, None] >> [0, 2, 4, 6] & 3) - 1).astype(np.int8).view("<u4").ravel()


class PayloadReader:
    """Reads a peer's bytes from the front; each method raises PayloadError if they do not fit."""

    def __init__(self, payload: bytes) -> None:
        self._rest = memoryview(payload)

    @property
    def has_ended(self) -> bool:
        """Whether all bytes have been read."""
        return not self._rest

    def read_fields(self, layout: str) -> tuple[Any, ...]:
        """Return the values of a `struct` format."""
        return struct.unpack(layout, self._read(struct.calcsize(layout)))

    def read_block(self, size: int, *, may_be_shorter: bool = False) -> bytes:
        """Return the `size` bytes in a block, without ever inflating more than that."""
        (length,) = self.read_fields("<I")
        inflater = zlib.decompressobj(-zlib.MAX_WBITS)
        try:
            data = inflater.decompress(self._read(length), size + 1)
        except zlib.error as error:
            raise PayloadError(f"a damaged array: {error}") from None
        if not inflater.eof or len(data) > size or (len(data) < size and not may_be_shorter):
            raise PayloadError("an array has more or fewer values than its shape")
        return data

    def _read(self, size: int) -> memoryview:
        if size > len(self._rest):
            raise PayloadError("an array ends too early")
        part = self._rest[:size]
        self._rest = self._rest[size:]
        return part


def pack_block(data: bytes, strategy: int = zlib.Z_RLE, level: int = 1) -> bytes:
    """Return a block; the default strategy looks for runs only, which is fast."""
    deflater = zlib.compressobj(level, zlib.DEFLATED, -zlib.MAX_WBITS, 9, strategy)
    stream = deflater.compress(data) + deflater.flush()
    return struct.pack("<I", len(stream)) + stream


def narrow_integers(values: NDArray[Any]) -> Integers:
    """Return whole numbers below 2^31, of any dtype, in the shortest signed dtype."""
    largest = max(int(values.max(initial=0)), -int(values.min(initial=0)))
    return values.astype(np.min_scalar_type(-largest - 1), copy=False)


def pack_integers(values: Integers) -> bytes:
    """Return the payload of integers.

    A Huffman code has at least one bit, so where most integers are -1, 0 or 1, four share a byte.

    Payload: whether they do, and the bytes of an integer, as uint8. If they do, a block with two
    bits for each: 0, 1, 2 for -1, 0, 1, and 3 for any other. Then the other integers, as
    0, -1, 1, -2, ... -> 0, 1, 2, 3, ..., with a block for each of their bytes.
    """
    rest = narrow_integers(values.ravel())
    is_large = (rest > 1) | (rest < -1)
    has_quartets = 3 * np.count_nonzero(is_large) < rest.size
    parts = [struct.pack("<BB", bool(has_quartets), rest.itemsize)]
    if has_quartets:
        positions = np.flatnonzero(is_large)
        symbols = np.zeros(rest.size + -rest.size % 4, np.uint8)
        np.add(rest, 1, out=symbols[: rest.size], casting="unsafe")
        symbols[positions] = _LARGE
        # The product has the four symbols of a word side by side in its highest byte.
        quartets = (symbols.view("<u4") * np.uint32(0x01041040)) >> 24
        parts.append(pack_block(quartets.astype(np.uint8).tobytes()))
        rest = rest[positions]
    folded = ((rest << 1) ^ (rest >> (8 * rest.itemsize - 1))).astype(f"<i{rest.itemsize}")
    planes = folded.view(np.uint8).reshape(-1, rest.itemsize).T
    return b"".join([*parts, *(pack_block(plane.tobytes()) for plane in planes)])


def read_integers(reader: PayloadReader, count: int) -> Integers:
    """Return the `count` integers of `pack_integers`; raise PayloadError if they are malformed."""
    has_quartets, width = reader.read_fields("<BB")
    if width not in (1, 2, 4):
        raise PayloadError(f"an array has integers of {width} bytes")
    if not has_quartets:
        return _read_planes(reader, count, width)
    quartets = np.frombuffer(reader.read_block((count + 3) // 4), np.uint8)
    small = _QUARTETS.take(quartets).view(np.int8)[:count]
    positions = np.flatnonzero(small == _LARGE - 1)
    values = small.astype(f"i{width}", copy=False)
    values[positions] = _read_planes(reader, positions.size, width)
    return values


def _read_planes(reader: PayloadReader, count: int, width: int) -> Integers:
    planes = [np.frombuffer(reader.read_block(count), np.uint8) for _ in range(width)]
    folded = np.stack(planes, axis=1).view(f"<u{width}").ravel()
    values: Integers = (folded >> 1).astype(f"i{width}") ^ -(folded & 1).astype(f"i{width}")
    return values
