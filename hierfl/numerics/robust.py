"""Robust statistics: the median, nearest-neighbor mixing and clipping to a median."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache

import numpy as np
from numpy.typing import NDArray

from hierfl.numerics.buffers import Vector, iter_blocks

BLOCK_COLUMNS = 1 << 14
"""Columns per block: a few rows of a block stay in the cache."""

MAX_ROWS_FOR_SORTING_NETWORK = 64
"""Up to this number of rows, columns are sorted by exchanges between whole rows."""


def compute_column_median(d: int, rows: Callable[[slice], Vector]) -> Vector:
    """Return the median of each column of a matrix that is generated block by block.

    Args:
        d: the number of columns.
        rows: returns the columns of a slice, float32[K, n], K > 0, finite, as a new array.

    Returns:
        float32[d]; for an even number of rows, the mean of the middle two.

    >>> matrix = np.array([[5, 1], [1, 2], [2, 9], [3, 4]], np.float32)
    >>> compute_column_median(2, lambda block: matrix[:, block].copy())
    array([2.5, 3. ], dtype=float32)
    """
    middle = np.empty(d, np.float32)
    for block in iter_blocks(d, BLOCK_COLUMNS):
        middle[block] = _compute_block_median(rows(block))
    return middle


def compute_nearest_neighbor_median(d: int, rows: Callable[[slice], Vector]) -> Vector:
    """Return the median of each column after nearest-neighbor mixing of the rows.

    Nearest-neighbor mixing (Allouah et al. 2023, arXiv 2302.01772): each of K rows is replaced by
    the mean of its K - f nearest rows, including itself, with f = floor((K - 1) / 2). For any
    values of f of the rows, the distance of the result from the mean of the other rows is, in each
    column, at most twice the largest distance between two of these other rows.

    Args:
        d: the number of columns.
        rows: as for `compute_column_median`; called twice for each block.

    Returns:
        float32[d].

    >>> matrix = np.array([[1, 0], [2, 0], [3, 0], [99, 0]], np.float32)
    >>> compute_nearest_neighbor_median(2, lambda block: matrix[:, block].copy())
    array([2., 0.], dtype=float32)
    """
    products: NDArray[np.float64] = np.zeros(1)
    for block in iter_blocks(d, BLOCK_COLUMNS):
        products = products + _compute_inner_products(
            rows(block).astype(np.float64)
        )  # squares cannot overflow
    neighbors = _find_nearest_rows(products)
    return compute_column_median(d, lambda block: _average_nearest_rows(rows(block), neighbors))


def _compute_inner_products(rows: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the inner products of all pairs of rows, float64[K, K].

    A matrix product would be faster, but its rounding depends on the CPU and the number of
    threads.
    """
    products = np.empty((len(rows), len(rows)))
    for i, row in enumerate(rows):
        products[i, i:] = products[i:, i] = (rows[i:] * row).sum(axis=1)
    return products


def _find_nearest_rows(products: NDArray[np.float64]) -> NDArray[np.intp]:
    """Return the indices of the nearest rows of each row, ascending, int[K, K - f]."""
    count = len(products)
    squares = np.diag(products)
    distances = squares - 2 * products + squares[:, None]
    np.fill_diagonal(distances, -np.inf)
    nearest_rows = np.argsort(distances, axis=1, kind="stable")[:, : count - (count - 1) // 2]
    return np.sort(nearest_rows, axis=1)


def _average_nearest_rows(rows: Vector, neighbors: NDArray[np.intp]) -> Vector:
    """Return the mean of each row's nearest rows."""
    share = np.float32(1 / neighbors.shape[1])
    rows *= share  # before the sum, which therefore cannot overflow
    mixed: Vector = np.stack([rows[indices].sum(axis=0) for indices in neighbors])
    return mixed


def _compute_block_median(rows: Vector) -> Vector:
    count = len(rows)
    middle = count // 2
    if count > MAX_ROWS_FOR_SORTING_NETWORK:
        rows.partition((middle - 1, middle), axis=0)
        ordered = [*rows]
    else:
        ordered = _sort_columns(rows)
    result: Vector = ordered[middle]
    if count % 2 == 0:
        half = np.float32(0.5)
        result = half * ordered[middle - 1] + half * result  # halved before the sum: no overflow
    return result


def _sort_columns(matrix: Vector) -> list[Vector]:
    """Return the rows of a matrix whose columns are sorted; they use the given matrix's memory.

    Comparing whole rows, without branches, is about ten times faster than sorting column by column.
    """
    rows = [*matrix]
    spare = np.empty_like(rows[0])
    for low, high in _list_exchanges(len(rows)):
        smaller = np.minimum(rows[low], rows[high], out=spare)
        np.maximum(rows[low], rows[high], out=rows[high])
        spare = rows[low]
        rows[low] = smaller
    return rows


@cache
def _list_exchanges(count: int) -> list[tuple[int, int]]:
    """Return the pairs of places that Batcher's odd-even merge sort compares, in order.

    See Knuth, The Art of Computer Programming, volume 3, section 5.3.4.
    """
    pairs = []
    for level in range((count - 1).bit_length()):
        run = 1 << level  # the length of the sorted runs that are merged in twos
        for distance in (run >> shift for shift in range(level + 1)):
            for start in range(distance % run, count - distance, 2 * distance):
                for low in range(start, min(start + distance, count - distance)):
                    if low // (2 * run) == (low + distance) // (2 * run):
                        pairs.append((low, low + distance))
    return pairs


def clip_to_median_multiple(magnitudes: Sequence[Vector], factor: float) -> list[Vector]:
    """Clip vectors of magnitudes, float32[n] each, at `factor` times their element-wise median.

    Where most devices have no gradient, the median is 0. Clipping to 0 would discard the other
    devices' values, so the largest limit of all coordinates is used there.

    >>> clip_to_median_multiple([np.array([x], np.float32) for x in (1, 2, 100)], 4)
    [array([1.], dtype=float32), array([2.], dtype=float32), array([8.], dtype=float32)]
    """
    limit = compute_elementwise_median(magnitudes)
    scale_median_to_limit(limit, factor)
    return [np.minimum(magnitude, limit) for magnitude in magnitudes]


def scale_median_to_limit(median: Vector, factor: float) -> None:
    """Turn a median, float32[n], into the limit of `clip_to_median_multiple`, in place."""
    median *= np.float32(factor)
    median[median == 0] = median.max(initial=0)


def clip_norms_to_median_multiple(vectors: Sequence[Vector], factor: float) -> list[Vector]:
    """Shrink each vector, float32[n], to a Euclidean norm of at most `factor` times the median one.

    A vector keeps its direction, also where all others are small (norm bounding; Sun et al. 2019,
    arXiv 1911.07963). Vectors of zeros are left out of the median, or they could silence the rest.

    >>> vectors = np.array([[1, 0], [2, 0], [0, 6], [60, 80]], np.float32)
    >>> np.array(clip_norms_to_median_multiple([*vectors], 2.5)).tolist()
    [[1.0, 0.0], [2.0, 0.0], [0.0, 6.0], [6.0, 8.0]]
    """
    factors = compute_norm_factors(vectors, factor)
    return [
        vector * scale if scale < 1 else vector
        for vector, scale in zip(vectors, factors, strict=True)
    ]


def compute_norm_factors(vectors: Iterable[Vector], factor: float) -> list[np.float32]:
    """Return the number by which `clip_norms_to_median_multiple` multiplies each vector."""
    # Not `np.linalg.norm`: the sums of BLAS depend on the processor.
    norms = [float(np.sqrt(np.square(vector, dtype=np.float64).sum())) for vector in vectors]
    limit = factor * float(np.median([norm for norm in norms if norm] or [0.0]))
    return [np.float32(limit / norm if norm > limit else 1) for norm in norms]


def compute_elementwise_median(magnitudes: Sequence[Vector]) -> Vector:
    """Return the element-wise median of vectors, float32[n] each."""
    return compute_column_median(
        magnitudes[0].size, lambda block: np.stack([m[block] for m in magnitudes])
    )
