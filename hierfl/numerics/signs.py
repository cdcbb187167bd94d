"""Packed signs, one bit per coordinate, and the descent step along them.

Bit 1 means negative; coordinate i is bit i%8 of byte i//8; the spare bits of the last byte are 0.
The sign of 0 and of -0.0 is +1, unless `pack` is told otherwise. A held coordinate is one that a
descent step does not change.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hierfl.errors import PayloadError
from hierfl.numerics.accelerator import AcceleratorVector
from hierfl.numerics.buffers import BytesLike, PackedBits, Vector, iter_blocks, view_as_uint8

BLOCK_COORDINATES = 1 << 15  # coordinates; the float32 temporaries of a block fill 128 KiB
_PACK_BLOCK_COORDINATES = 4 * BLOCK_COORDINATES  # its temporaries are booleans

_ALL_BYTE_VALUES = np.arange(256, dtype=np.uint8)[:, None]
_BITS_BY_BYTE = np.unpackbits(
    _ALL_BYTE_VALUES, axis=1, bitorder="little"
)  # [256, 8]: the bits of each byte
_SIGNS_BY_BYTE = np.where(_BITS_BY_BYTE, np.float32(-1), np.float32(1))
_MOVE_MASK_BY_BYTE = np.where(
    _BITS_BY_BYTE, np.uint32(0), np.uint32(0xFFFFFFFF)
)  # bit 1 (held): all bits cleared

ZERO_IS_POSITIVE_THRESHOLDS = np.zeros(1, np.float32)
"""The thresholds of `pack` with which 0 has the sign +."""


def count_packed_bytes(d: int) -> int:
    """Return the number of bytes of `d` packed bits."""
    return (d + 7) // 8


def pack(
    x: Vector | AcceleratorVector, thresholds: Vector = ZERO_IS_POSITIVE_THRESHOLDS
) -> PackedBits:
    """Return the signs of `x` as one bit each, eight per byte; 1 means negative.

    Args:
        x: float32[d], without NaN: a device with a NaN must abstain. A vector on an accelerator is
            packed there.
        thresholds: float32[n], repeated for the coordinates 0 to n - 1, n to 2 n - 1, and so on: a
            value has the sign - if it is below its threshold. n divides `BLOCK_COORDINATES`. See
            `hierfl.numerics.zero_signs`.

    Returns:
        uint8[ceil(d/8)]

    >>> pack(np.array([1, -1, 0, -0.0, -2], np.float32))
    array([18], dtype=uint8)
    """
    if not isinstance(x, np.ndarray):
        return x.packed_signs(thresholds)
    bits = np.empty(count_packed_bytes(x.size), np.uint8)
    if thresholds.size == 1:  # NumPy compares faster with a scalar
        for block in iter_blocks(x.size, _PACK_BLOCK_COORDINATES):
            bits[_to_byte_slice(block)] = np.packbits(x[block] < thresholds[0], bitorder="little")
        return bits
    negative = np.empty(min(_PACK_BLOCK_COORDINATES, x.size), np.bool_)
    if x.size > BLOCK_COORDINATES:  # NumPy copies short rows before it compares them
        thresholds = np.tile(thresholds, BLOCK_COORDINATES // thresholds.size)
    n = thresholds.size
    for block in iter_blocks(x.size, _PACK_BLOCK_COORDINATES):
        part = x[block]
        below = negative[: block.stop - block.start]
        rows = part.size // n * n  # what is left is shorter than the thresholds
        np.less(part[:rows].reshape(-1, n), thresholds, out=below[:rows].reshape(-1, n))
        np.less(part[rows:], thresholds[: part.size - rows], out=below[rows:])
        bits[_to_byte_slice(block)] = np.packbits(below, bitorder="little")
    return bits


def check_packed_bits(payload: BytesLike, d: int) -> PackedBits:
    """Return the bytes of `payload`, not copied, if they are `d` packed bits.

    Raises:
        PayloadError: if the length is not ceil(d/8) or a spare bit is set.
    """
    bits = view_as_uint8(payload)
    if bits.size != count_packed_bytes(d):
        raise PayloadError(
            f"{bits.size} bytes of packed bits, but {d} coordinates have {count_packed_bytes(d)}"
        )
    if d % 8 and bits[-1] >> (d % 8):
        raise PayloadError(f"a set spare bit after the last of {d} packed coordinates")
    return bits


def unpack(bits: BytesLike, d: int) -> Vector:
    """Return the signs as float32[d], +1 or -1.

    Raises:
        PayloadError: see `check_packed_bits`.
    """
    packed = check_packed_bits(bits, d)
    signs = np.empty((packed.size, 8), np.float32)
    for block in iter_blocks(
        packed.size, BLOCK_COORDINATES // 8
    ):  # NumPy converts the indices of a block to int64
        _look_up_rows(_SIGNS_BY_BYTE, packed[block], signs[block])
    return signs.reshape(-1)[:d]


def make_sign_table(magnitude: float | np.float32) -> Vector:
    """Return the eight signs of each byte times `magnitude`, float32[256, 8]."""
    return _SIGNS_BY_BYTE * np.float32(magnitude)


def unpack_block(bits: PackedBits, block: slice, table: Vector = _SIGNS_BY_BYTE) -> Vector:
    """Return a slice of `unpack` as a new vector; the slice begins at a multiple of 8.

    With a `table` from `make_sign_table`, the signs have the table's magnitude.

    >>> unpack_block(np.array([0, 5], np.uint8), slice(8, 11))
    array([-1.,  1., -1.], dtype=float32)
    """
    rows: Vector = table.take(bits[_to_byte_slice(block)], axis=0)
    return rows.reshape(-1)[: block.stop - block.start]


def apply_sign_step(
    w: Vector, bits: BytesLike, lr: float | np.float32, held: BytesLike | None = None
) -> None:
    """Compute `w -= lr * sign` in place, bit-identical on all machines.

    Each coordinate becomes the exactly rounded float32 `w - lr` or `w + lr`, or remains unchanged
    if its `held` bit is 1.

    Args:
        w: float32[d], contiguous.
        bits: packed signs of d coordinates.
        lr: the learning rate, rounded to float32.
        held: packed bits of d coordinates; None: no coordinate is held.

    Raises:
        PayloadError: see `check_packed_bits`; for `bits` or `held`.
        ValueError: if `w` is not a float32 vector.
    """
    if w.dtype != np.float32 or w.ndim != 1:
        raise ValueError(f"the model must be float32[d], not {w.dtype}{list(w.shape)}")
    signs = check_packed_bits(bits, w.size)
    held_bits = None if held is None else check_packed_bits(held, w.size)
    table = make_sign_table(lr)
    steps = np.empty((min(BLOCK_COORDINATES // 8, signs.size), 8), np.float32)
    for block in iter_blocks(w.size, BLOCK_COORDINATES):
        byte_range = _to_byte_slice(block)
        part = w[block]
        moves = _look_up_rows(table, signs[byte_range], steps)
        if held_bits is not None:
            # Subtracting +0.0 does not change any float32, not even -0.0.
            moves.view(np.uint32)[...] &= np.take(_MOVE_MASK_BY_BYTE, held_bits[byte_range], axis=0)
        np.subtract(part, moves.reshape(-1)[: part.size], out=part)


def _look_up_rows(table: Vector, index: PackedBits, out: Vector) -> Vector:
    # mode="clip" lets NumPy write to `out` directly; a byte is never out of range of 256 rows.
    rows: NDArray[np.float32] = np.take(table, index, axis=0, out=out[: index.size], mode="clip")
    return rows


def _to_byte_slice(block: slice) -> slice:
    return slice(block.start // 8, count_packed_bytes(block.stop))
