"""The payload of one tensor in the votes of optimizers: the scales of `ScalesCodec`, then signs.

`decode(encode(x))_ij = sign(x_ij) r_i c_j`, as in `factored-sign`. That codec's scales have 2 bits,
which is too coarse for gradients: they raise the error of a regression by more than half. These
have 8 bits, and a row or a column of zeros stays zero. A vector has only one scale, so its payload
may end with a mask: a packed bit for each entry, which is 0 if the entry is zero.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Sequence
from functools import cached_property

import numpy as np

from hierfl.codecs.payload_checks import check_length
from hierfl.codecs.scales import decode_matrix_means, encode_matrix_means, split_matrix_means
from hierfl.errors import PayloadError
from hierfl.numerics import signs
from hierfl.numerics.buffers import PackedBits, Vector, iter_blocks

BLOCK_VALUES = 1 << 16
"""About so many values are processed at a time, so that temporary arrays stay in the cache."""

MAX_SCALE = 1e25
"""The largest scale in a payload; sums of such values are still finite in float32."""

_SCALE = struct.Struct("<f")


class TensorSignsCodec:
    """Encodes a tensor as a matrix: its first axis by all others.

    Leading axes of length 1 are dropped while more than two remain. A vector or a scalar is a
    single column, and has one scale.

    Attributes:
        rows: the matrix's number of rows.
        columns: its number of columns.
        is_matrix: whether rows and columns have scales.
        scale_bytes: the bytes of the scales.
        size: the bytes of a payload without a mask.

    >>> codec = TensorSignsCodec((2, 2))
    >>> residual = np.array([[2, -1], [0, 0]], np.float32)
    >>> len(codec.encode_residual(residual)), bool(abs(residual).max() < 0.1), residual[1]
    (6, True, array([0., 0.], dtype=float32))
    """

    def __init__(self, shape: Sequence[int]) -> None:
        while len(shape) > 2 and shape[0] == 1:
            shape = shape[1:]
        values = math.prod(shape)
        self.is_matrix = len(shape) > 1 and values > 0
        self.rows = shape[0] if self.is_matrix else values
        self.columns = values // self.rows if self.is_matrix else 1
        self.scale_bytes = 1 + self.rows + self.columns if self.is_matrix else _SCALE.size
        self.size = self.scale_bytes + signs.count_packed_bytes(values)

    def iter_row_blocks(self, values: int = BLOCK_VALUES) -> Iterator[tuple[slice, slice]]:
        """Yield blocks of about `values` values: their rows, and their bytes of packed signs."""
        # The signs of a block must begin at a whole byte.
        multiple = 8 // math.gcd(8, self.columns)
        for rows in iter_blocks(self.rows, max(values // self.columns // multiple, 1) * multiple):
            end = signs.count_packed_bytes(rows.stop * self.columns)
            yield rows, slice(rows.start * self.columns // 8, end)

    def encode_scales(self, sums: Vector) -> bytes:
        """Return the start of a payload, given the magnitudes' sums: by row and column, or one."""
        means = sums / self._summand_counts
        return encode_matrix_means(means) if self.is_matrix else _SCALE.pack(means[0])

    def decode_scales(self, payload: bytes) -> tuple[Vector, Vector] | float:
        """Return the factors of a matrix's rows and columns, or the one scale of another tensor."""
        if not self.is_matrix:
            return float(_SCALE.unpack_from(payload)[0])
        codes = np.frombuffer(payload, np.uint8, self.scale_bytes)
        return split_matrix_means(decode_matrix_means(codes, self.rows), self.rows)

    def has_mask(self, payload: bytes) -> bool:
        """Return whether a payload has the length of a vector's with a mask."""
        return not self.is_matrix and len(payload) == 2 * self.size - self.scale_bytes

    def get_mask(self, payload: bytes) -> PackedBits | None:
        """Return the packed mask of a payload; None if it has none."""
        if not self.has_mask(payload):
            return None
        return np.frombuffer(payload, np.uint8, offset=self.size)

    def split(self, payload: bytes) -> tuple[tuple[Vector, Vector] | float, PackedBits]:
        """Return a payload's `decode_scales` and its signs; raise PayloadError if malformed."""
        if self.has_mask(payload):
            signs.check_packed_bits(payload[self.size :], self.rows)
            payload = payload[: self.size]
        data = check_length(payload, self.size, "tensor's")
        scales = self.decode_scales(payload)
        largest = scales if isinstance(scales, float) else math.prod(map(_find_maximum, scales))
        if not 0 <= largest <= MAX_SCALE:
            raise PayloadError(f"a scale that is not finite, negative, or above {MAX_SCALE:g}")
        return scales, signs.check_packed_bits(data[self.scale_bytes :], self.rows * self.columns)

    def add_decoded(self, total: Vector, payloads: Sequence[bytes], weight: float) -> None:
        """Add `weight` times each payload's values to `total`, float32[rows, columns], in order."""
        parts = [(*self.split(payload), self.get_mask(payload)) for payload in payloads]
        for rows, span in self.iter_row_blocks():
            block = total[rows]
            for scales, bits, mask in parts:
                values = signs.unpack(bits[span], block.size).reshape(block.shape)
                if isinstance(scales, float):
                    values *= np.float32(scales) * np.float32(weight)
                else:
                    values *= scales[1] * np.float32(weight)
                    values *= scales[0][rows, None]
                if mask is not None:
                    values[:, 0] *= np.unpackbits(mask[span], count=block.size, bitorder="little")
                block += values

    def encode_residual(self, residual: Vector, *, masks_zeros: bool = False) -> bytes:
        """Encode `residual`, float32[rows, columns], and leave only the error in it.

        With `masks_zeros`, a vector gets a mask if only some of its entries are zero.
        """
        sums = np.zeros_like(self._summand_counts)
        for rows, _ in self.iter_row_blocks():
            magnitudes = np.abs(residual[rows])
            sums[-self.columns :] += magnitudes.sum(0)
            if self.is_matrix:
                sums[rows] = magnitudes.sum(1)
        mask = b""
        if masks_zeros and not self.is_matrix:
            count = int(np.count_nonzero(residual))
            if 0 < count < self.rows:
                mask = np.packbits(residual != 0, bitorder="little").tobytes()
                sums *= self.rows / count
        payload = self.encode_scales(sums) + signs.pack(residual.reshape(-1)).tobytes() + mask
        self.add_decoded(residual, [payload], -1.0)
        return payload

    @cached_property
    def _summand_counts(self) -> Vector:
        # Not in `__init__`, where a peer could claim any shape.
        repeats = [self.rows * self.is_matrix, self.columns]
        return np.repeat(np.array([self.columns, self.rows], np.float32), repeats)


def _find_maximum(values: Vector) -> float:
    return float(values.max())
