"""Uniform levels in buckets, 2 to 8 bits per coordinate: the payload of qsgd and rounding."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np

from hierfl.codecs.base import PayloadSizes
from hierfl.codecs.payload_checks import (
    FLOAT,
    check_finite,
    check_integer,
    check_length,
    decode_scales,
)
from hierfl.errors import ConfigError, PayloadError
from hierfl.numerics.accelerator import to_host
from hierfl.numerics.bit_planes import (
    check_bit_planes,
    mask_greater_than,
    pack_bit_planes,
    unpack_bit_planes,
)
from hierfl.numerics.buffers import BytesLike, Vector, iter_blocks
from hierfl.numerics.layout import Layout
from hierfl.numerics.signs import count_packed_bytes

BLOCK_COORDINATES = 1 << 16
"""The approximate number of coordinates that are processed at once."""


class UniformQuantizer:
    """Rounds each coordinate to one of 2 s + 1 multiples of c/s, where c = max |x| of its bucket.

    s = 2**(bits-1) - 1 is the number of positive levels.

    Payload: a float32 scale per bucket; then level + s, in [0, 2s], as `bits` bit planes of
    ceil(d/8) bytes, the lowest first.

    Args:
        layout: the layout of the vectors.
        bits: bits per coordinate, including the sign, 2 to 8.
        bucket: the number of coordinates that share a scale, a multiple of 8.

    Raises:
        ConfigError: if `bits` or `bucket` is invalid.
    """

    name: str

    def __init__(self, layout: Layout, *, bits: int = 4, bucket: int = 512) -> None:
        self._d = layout.d
        self._bits = check_integer("bits", bits, 2, 8)
        self._bucket_size = check_integer("bucket", bucket, 8, 1 << 30)
        if bucket % 8:
            raise ConfigError("bucket", f"expected a multiple of 8, got {bucket}")
        self._positive_levels = (1 << (bits - 1)) - 1
        self._bucket_count = -(-layout.d // bucket)

    def decode(self, payload: BytesLike) -> Vector:
        blocks = self.decode_blocks(payload)
        x = np.empty(self._d, np.float32)
        for block, values in blocks:
            x[block] = values
        return x

    def decode_blocks(self, payload: BytesLike) -> Iterator[tuple[slice, Vector]]:
        """Return the slices of `decode` with their values; errors are raised at once."""
        data = check_length(payload, self.sizes().most, self.name)
        head = 4 * self._bucket_count
        scales = decode_scales(data[:head])
        planes = check_bit_planes(data[head:], self._d, self._bits)
        if mask_greater_than(planes, 2 * self._positive_levels).any():
            raise PayloadError(f"a {self.name} payload with a level above {self._positive_levels}")
        return self._iter_values(scales, planes)

    def _iter_values(self, scales: Vector, planes: np.ndarray) -> Iterator[tuple[slice, Vector]]:
        for block, stored, buckets in self._iter_bucket_blocks():
            codes = unpack_bit_planes(planes[:, stored], block.stop - block.start)
            part = np.subtract(codes, self._positive_levels, dtype=np.float32)
            part /= np.float32(self._positive_levels)  # before the scale: no overflow
            rows = part.reshape(buckets.stop - buckets.start, -1)
            rows *= scales[buckets, None]
            yield block, part

    def sizes(self) -> PayloadSizes:
        return PayloadSizes.exactly(
            4 * self._bucket_count + self._bits * count_packed_bytes(self._d)
        )

    def _quantize_and_encode(self, x: Vector, to_levels: Callable[[Vector], Vector]) -> bytes:
        """Return the payload of `x`.

        Args:
            x: float32[d].
            to_levels: rounds multiples of c/s, float32 in [-s, s], to integers; may change its
                argument.
        """
        x = check_finite(to_host(x), self._d)
        scales = np.empty(self._bucket_count, FLOAT)
        planes = np.empty((self._bits, count_packed_bytes(self._d)), np.uint8)
        for block, plane_bytes, buckets in self._iter_bucket_blocks():
            rows = x[block].reshape(buckets.stop - buckets.start, -1)
            scale = np.abs(rows).max(axis=1)
            scales[buckets] = scale
            column = scale[:, None]
            exact = np.divide(rows, column, out=np.zeros_like(rows), where=column > 0)
            exact *= self._positive_levels
            level = to_levels(exact)
            level += self._positive_levels
            codes = level.astype(np.uint8)
            planes[:, plane_bytes] = pack_bit_planes(codes.reshape(-1), self._bits)
        return scales.tobytes() + planes.tobytes()

    def _iter_bucket_blocks(self) -> Iterator[tuple[slice, slice, slice]]:
        """Yield consecutive buckets of one width: their coordinates, bytes of a plane, and scales.

        Only the last bucket of a vector can be narrower.
        """
        size = self._bucket_size
        full = self._d - self._d % self._bucket_size
        last = [slice(full, self._d)] if full < self._d else []
        for block in [*iter_blocks(full, size * max(1, BLOCK_COORDINATES // size)), *last]:
            plane_bytes = slice(block.start // 8, count_packed_bytes(block.stop))
            yield block, plane_bytes, slice(block.start // size, -(-block.stop // size))
