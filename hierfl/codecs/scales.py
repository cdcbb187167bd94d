"""Scales for signs: estimates of the magnitudes of coordinates of which only the signs are sent.

For a matrix (or a convolution, as output channels x all other axes), S_ij = r_i c_j / mean(c). The
row means r and the column means c of the magnitudes are sent as 8-bit logarithms, after a common
exponent of two. It is 0 if the largest mean is from 2^-15 to 3.4, so that means up to 2^15 times
smaller have codes. A vector has one float32 scale.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from functools import cached_property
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

_FLOAT32 = np.finfo(np.float32)
_MAX_SCALE = float(_FLOAT32.max)
_MAGNITUDE_BY_CODE = np.zeros(256, np.float32)
_MAGNITUDE_BY_CODE[1:] = np.exp2(MIN_EXPONENT + np.arange(255) / STEPS_PER_OCTAVE)


def encode_log_magnitudes(x: Vector) -> PackedBits:
    """Return magnitudes as 8-bit logarithms in steps of 2**(1/8); the error is at most 4.5%."""
    steps = np.log2(np.fmax(x, _MAGNITUDE_BY_CODE[1]))
    steps -= MIN_EXPONENT
    steps *= STEPS_PER_OCTAVE
    codes: PackedBits = np.minimum(np.rint(steps), 254).astype(np.uint8)
    codes += 1
    codes *= x > 0
    return codes


def decode_log_magnitudes(codes: PackedBits) -> Vector:
    """Return the float32 magnitudes that `encode_log_magnitudes` has stored on a log scale."""
    return _MAGNITUDE_BY_CODE.take(codes)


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
        self._counts = np.empty(self.size, np.float32)  # of the values in a row's or column's sum
        for shape, means_slice in zip(self.shapes, self.slices, strict=True):
            self._counts[means_slice] = np.repeat(shape[::-1], shape) if shape else 1

    def compute_means(self, x: Vector) -> Vector:
        """Return each matrix's row and column means and each other tensor's mean, joined.

        `x` has the magnitudes, float32[d]; the result is float32[size].
        """
        sums = np.zeros(self.size, np.float32)
        for tensor, shape, means_slice in zip(
            self._layout.slices, self.shapes, self.slices, strict=True
        ):
            part = sums[means_slice]
            if shape:
                matrix = x[tensor].reshape(shape)
                part[: shape[0]] = to_host(matrix.sum(1))
                part[shape[0] :] = to_host(matrix.sum(0))
            elif len(x[tensor]):
                part[0] = float(x[tensor].mean())
        return sums / self._counts

    def expand_to_scales(self, means: Vector) -> Vector:
        """Return a scale per coordinate, float32[d], from the result of `compute_means`.

        In a matrix it is row mean * column mean / the mean of the column means.
        """
        return self.factorize(means)(slice(0, self._layout.d))

    def factorize(self, means: Vector) -> FactoredScales:
        """Return the scales of `expand_to_scales`, without computing them yet."""
        # Copies, since a view would keep all means in memory beside the factors.
        factors: list[tuple[Vector, Vector] | Vector] = []
        for shape, means_slice in zip(self.shapes, self.slices, strict=True):
            if shape:
                rows, columns = split_matrix_means(means[means_slice], shape[0])
                factors.append((rows.copy(), columns))
            else:
                factors.append(means[means_slice].copy())
        return FactoredScales(self._layout, factors)


class FactoredScales:
    """A model's scales, float32[d], that are computed only for the slice that is asked for.

    Args:
        layout: the model's tensors.
        factors: for each tensor, the result of `split_matrix_means`, or its one scale, float32[1].
    """

    def __init__(self, layout: Layout, factors: list[tuple[Vector, Vector] | Vector]) -> None:
        self._layout = layout
        self._factors = factors

    @cached_property
    def largest(self) -> float:
        """The largest scale, which may be too large for a float32."""
        largest = 0.0
        for factor in self._factors:
            if isinstance(factor, tuple):
                largest = max(largest, float(factor[0].max()) * float(factor[1].max()))
            else:
                largest = max(largest, float(factor[0]))
        return largest

    def __call__(self, block: slice) -> Vector:
        """Return a slice of the scales as a new vector."""
        tensors, factors = self._layout.slices, self._factors
        first = bisect_right(self._layout.offsets, block.start) - 1
        last = bisect_left(self._layout.offsets, block.stop) - 1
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
                _multiply_outer(*factor, out=part.reshape(len(factor[0]), -1))
            else:
                part[:] = _expand_matrix(factor, start - tensor.start, stop - tensor.start)
        return scales


def split_matrix_means(means: Vector, rows: int) -> tuple[Vector, Vector]:
    """Return the factors of a matrix's rows and columns, whose products are its scales."""
    c = means[rows:]
    return means[:rows], c / max(c.sum() / np.float32(c.size), _FLOAT32.tiny)


def _multiply_outer(rows: Vector, columns: Vector, out: Vector | None = None) -> Vector:
    """Return `np.outer(rows, columns)`, which takes twice as long."""
    product: Vector = np.einsum("i,j->ij", rows, columns, out=out)
    return product


def _expand_matrix(factors: tuple[Vector, Vector], start: int, stop: int) -> Vector:
    """Return the scales of a flattened matrix from `start` to `stop`; see `split_matrix_means`."""
    rows, columns = factors
    first_row, skipped = divmod(start, columns.size)
    whole_rows = _multiply_outer(rows[first_row : -(-stop // columns.size)], columns)
    return whole_rows.reshape(-1)[skipped : skipped + stop - start]


class ScalesCodec:
    """Compresses a model's per-coordinate magnitudes (scales) to row and column means.

    Attributes:
        shapes: see `get_matrix_shapes`.
        size: the bytes of a payload.

    >>> scales = ScalesCodec(Layout(("w", "b"), ((2, 3), (2,))))
    >>> payload = scales.encode(np.array([1, 1, 1, 2, 2, 2, 0.5, 1.5], np.float32))
    >>> len(payload), scales.size
    (10, 10)
    >>> scales.decode(payload).round(2)
    array([1., 1., 1., 2., 2., 2., 1., 1.], dtype=float32)
    """

    def __init__(self, layout: Layout) -> None:
        self._means = RowColumnMeans(layout)
        self._d = layout.d
        self.shapes = self._means.shapes
        ends = [0, *accumulate(1 + sum(shape) if shape else 4 for shape in self.shapes)]
        self.size = ends[-1]
        self._matrices = []  # each one's rows, and its places in a payload and among the means
        float_bytes: list[int] = []
        float_means = []
        for shape, (start, stop), means_slice in zip(
            self.shapes, pairwise(ends), self._means.slices, strict=True
        ):
            if shape:
                self._matrices.append((shape[0], slice(start, stop), means_slice))
            else:
                float_bytes += range(start, stop)
                float_means.append(means_slice.start)
        self._float_bytes = np.array(float_bytes, np.intp)
        self._float_means = np.array(float_means, np.intp)

    def encode(self, x: Vector) -> bytes:
        """Return the scales' payload, `size` bytes, for the magnitudes `x`, float32[d]."""
        means = self._means.compute_means(x)
        data = np.empty(self.size, np.uint8)
        data[self._float_bytes] = means[self._float_means].astype(FLOAT).view(np.uint8)
        for _, place, means_slice in self._matrices:
            data.data[place] = encode_matrix_means(means[means_slice])
        return data.tobytes()

    def decode(self, payload: BytesLike) -> Vector:
        """Return the scales, float32[d], none negative.

        Raises:
            PayloadError: if the length is wrong or a scale is not finite.
        """
        return self.decode_factors(payload)(slice(0, self._d))

    def decode_factors(self, payload: BytesLike, limit: float = _MAX_SCALE) -> FactoredScales:
        """Return the scales of `decode`, without computing them yet.

        Raises:
            PayloadError: as `decode` does, and if a scale is larger than `limit`.
        """
        data = check_length(view_as_uint8(payload), self.size, "scales")
        means = np.empty(self._means.size, np.float32)
        means[self._float_means] = decode_scales(data[self._float_bytes])
        for rows, place, means_slice in self._matrices:
            means[means_slice] = decode_matrix_means(data[place], rows)
        scales = self._means.factorize(means)
        if not np.isfinite(means).all() or (largest := scales.largest) > _MAX_SCALE:
            raise PayloadError("a scale that is not finite")
        if largest > limit:
            raise PayloadError(f"a ballot with scales above {limit:g}")
        return scales
