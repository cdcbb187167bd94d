"""Scales for signs: estimates of the magnitudes of coordinates of which only the signs are sent.

For a matrix (or a convolution, as output channels x all other axes), S_ij = r_i c_j / mean(c). The
row means r and the column means c of the magnitudes are sent as 8-bit logarithms, after a common
exponent of two. It is 0 if the largest mean is from 2^-15 to 3.4, so that means up to 2^15 times
smaller have codes. A vector has one float32 scale.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from itertools import accumulate, pairwise

import numpy as np

from hierfl.codecs.payload_checks import FLOAT, check_length, decode_scales
from hierfl.errors import PayloadError
from hierfl.numerics.accelerator import to_host
from hierfl.numerics.buffers import BytesLike, PackedBits, Vector, view_as_uint8
from hierfl.numerics.layout import Layout

STEPS_PER_OCTAVE = 8
MIN_EXPONENT = -30.0
"""The binary logarithm of the value of code 1; code 0 is the value 0, code 255 is 3.4."""

MIN_UNSCALED_PEAK_MEAN = 2.0**-15
"""If all means are smaller, the exponent is negative."""

_MAGNITUDE_BY_CODE = np.zeros(256, np.float32)
_MAGNITUDE_BY_CODE[1:] = np.exp2(MIN_EXPONENT + np.arange(255) / STEPS_PER_OCTAVE)


def encode_log_magnitudes(x: Vector) -> PackedBits:
    """Return magnitudes as 8-bit logarithms in steps of 2**(1/8); the error is at most 4.5%."""
    with np.errstate(divide="ignore"):
        steps = np.rint((np.log2(x) - MIN_EXPONENT) * STEPS_PER_OCTAVE) + 1
    return np.where(x > 0, np.clip(steps, 1, 255), 0).astype(np.uint8)


def decode_log_magnitudes(codes: PackedBits) -> Vector:
    """Return the float32 magnitudes that `encode_log_magnitudes` has stored on a log scale."""
    return _MAGNITUDE_BY_CODE[codes]


def _choose_common_exponent(largest: np.float32) -> np.int8:
    """Return the exponent of two by which magnitudes are divided, so that they have codes."""
    if MIN_UNSCALED_PEAK_MEAN <= largest <= _MAGNITUDE_BY_CODE[-1] or not np.isfinite(largest):
        return np.int8(0)
    return np.int8(np.clip(np.frexp(largest)[1], -127, 127))


def encode_matrix_means(means: Vector) -> bytes:
    """Return the common exponent and the codes of a matrix's row means and column means."""
    exponent = _choose_common_exponent(means.max())
    scaled = np.ldexp(means, -exponent) if exponent else means
    return exponent.tobytes() + encode_log_magnitudes(scaled).tobytes()


def decode_matrix_means(data: PackedBits, rows: int) -> Vector:
    """Undo `encode_matrix_means`, except for the columns' exponent: it cancels in c / mean(c)."""
    means = decode_log_magnitudes(data[1:])
    if data[0]:
        with np.errstate(over="ignore"):
            means[:rows] = np.ldexp(means[:rows], data[0].view(np.int8))
    return means


def get_matrix_shapes(layout: Layout) -> list[tuple[int, int] | None]:
    """Return the numbers of rows and columns of each tensor; None if it is no matrix."""
    return [
        (shape[0], size // shape[0]) if len(shape) > 1 and size else None
        for shape, size in zip(layout.shapes, layout.sizes, strict=True)
    ]


class RowColumnMeans:
    """Summarizes a model's magnitudes: row and column means per matrix, one mean otherwise.

    Attributes:
        shapes: see `get_matrix_shapes`.
        slices: the position of each tensor's means in the vector of all means.
        size: the total number of means.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.shapes = get_matrix_shapes(layout)
        ends = [0, *accumulate(sum(shape) if shape else 1 for shape in self.shapes)]
        self.slices = [slice(*pair) for pair in pairwise(ends)]
        self.size = ends[-1]

    def compute_means(self, x: Vector) -> Vector:
        """Return each matrix's row and column means and each other tensor's mean, joined.

        `x` has the magnitudes, float32[d]; the result is float32[size].
        """
        means = np.zeros(self.size, np.float32)
        for tensor, shape, means_slice in zip(
            self._layout.slices, self.shapes, self.slices, strict=True
        ):
            if shape:
                matrix = x[tensor].reshape(shape)
                means[means_slice] = np.concatenate(
                    [to_host(matrix.mean(axis=axis)) for axis in (1, 0)]
                )
            elif len(x[tensor]):
                means[means_slice] = float(x[tensor].mean())
        return means

    def expand_to_scales(self, means: Vector) -> Vector:
        """Return a scale per coordinate, float32[d], from the result of `compute_means`.

        In a matrix it is row mean * column mean / the mean of the column means.
        """
        return self.expand_slice(means, slice(0, self._layout.d))

    def expand_slice(self, means: Vector, block: slice) -> Vector:
        """Return a slice of `expand_to_scales`, without computing the rest."""
        return self.make_slice_expander(means)(block)

    def make_slice_expander(self, means: Vector) -> Callable[[slice], Vector]:
        """Return `expand_slice` for fixed means, with the work done that all slices share."""
        # Copies, since a view would keep all means in memory beside the factors.
        factors: list[tuple[Vector, Vector] | Vector] = []
        for shape, means_slice in zip(self.shapes, self.slices, strict=True):
            if shape:
                rows, columns = split_matrix_means(means[means_slice], shape[0])
                factors.append((rows.copy(), columns))
            else:
                factors.append(means[means_slice].copy())
        tensors = self._layout.slices
        stops = [tensor.stop for tensor in tensors]

        def expand(block: slice) -> Vector:
            first = bisect_right(stops, block.start)
            last = bisect_left(stops, block.stop)
            if first == last and isinstance(matrix := factors[first], tuple):
                # The usual case in a large model needs no copy.
                offset = tensors[first].start
                return _expand_matrix(matrix, block.start - offset, block.stop - offset)
            scales = np.empty(block.stop - block.start, np.float32)
            for tensor, factor in zip(tensors[first : last + 1], factors[first:], strict=False):
                start = max(block.start, tensor.start)
                stop = min(block.stop, tensor.stop)
                part = scales[start - block.start : stop - block.start]
                if not isinstance(factor, tuple):
                    part[:] = factor
                elif part.size == tensor.stop - tensor.start:
                    np.outer(*factor, out=part.reshape(len(factor[0]), -1))
                else:
                    part[:] = _expand_matrix(factor, start - tensor.start, stop - tensor.start)
            return scales

        return expand


def split_matrix_means(means: Vector, rows: int) -> tuple[Vector, Vector]:
    """Return the factors of a matrix's rows and columns, whose products are its scales."""
    c = means[rows:]
    return means[:rows], c / max(c.mean(), np.finfo(np.float32).tiny)


def _expand_matrix(factors: tuple[Vector, Vector], start: int, stop: int) -> Vector:
    """Return the scales of a flattened matrix from `start` to `stop`; see `split_matrix_means`."""
    rows, columns = factors
    first_row, skipped = divmod(start, columns.size)
    whole_rows = rows[first_row : -(-stop // columns.size), None] * columns
    return whole_rows.reshape(-1)[skipped : skipped + stop - start]


class ScalesCodec:
    """Compresses a model's per-coordinate magnitudes (scales) to row and column means.

    >>> scales = ScalesCodec(Layout(("w", "b"), ((2, 3), (2,))))
    >>> payload = scales.encode(np.array([1, 1, 1, 2, 2, 2, 0.5, 1.5], np.float32))
    >>> len(payload), scales.size
    (10, 10)
    >>> scales.decode(payload).round(2)
    array([1., 1., 1., 2., 2., 2., 1., 1.], dtype=float32)
    """

    def __init__(self, layout: Layout) -> None:
        self._means = RowColumnMeans(layout)
        self.size = sum(1 + sum(shape) if shape else 4 for shape in self._means.shapes)

    def encode(self, x: Vector) -> bytes:
        """Return the scales' payload, `size` bytes, for the magnitudes `x`, float32[d]."""
        means = self._means.compute_means(x)
        parts = []
        for shape, means_slice in zip(self._means.shapes, self._means.slices, strict=True):
            if shape:
                parts.append(encode_matrix_means(means[means_slice]))
            else:
                parts.append(means[means_slice].astype(FLOAT).tobytes())
        return b"".join(parts)

    def decode(self, payload: BytesLike) -> Vector:
        """Return the scales, float32[d], none negative.

        Raises:
            PayloadError: if the length is wrong or a scale is not finite.
        """
        with np.errstate(over="ignore"):
            scales = self._means.expand_to_scales(self._decode_means(payload))
        if not np.isfinite(scales).all():
            raise PayloadError("a scale that is not finite")
        return scales

    def make_slice_decoder(self, payload: BytesLike) -> Callable[[slice], Vector]:
        """Return a function for slices of the scales, given a payload that `decode` accepts."""
        return self._means.make_slice_expander(self._decode_means(payload))

    def _decode_means(self, payload: BytesLike) -> Vector:
        data = check_length(view_as_uint8(payload), self.size, "scales")
        means = np.empty(self._means.size, np.float32)
        for shape, means_slice in zip(self._means.shapes, self._means.slices, strict=True):
            part, data = np.split(data, [1 + sum(shape) if shape else 4])
            means[means_slice] = (
                decode_matrix_means(part, shape[0]) if shape else decode_scales(part)
            )
        return means
