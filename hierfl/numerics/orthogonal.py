"""Orthogonalizes matrices in blocks of a few rows, so that the cost is linear in their size.

A block B = U S V^T becomes about U V^T: it keeps its singular vectors, and its singular values come
near 1. The Newton-Schulz iteration of Muon does this with X = B / |B| and, four times over,

    X <- (a I + b G + c G^2) X,   G = X X^T

Here only the small matrix G is iterated, for all blocks at once. The product of the four factors
is applied to B at the end, so each entry of B is read twice.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from hierfl.numerics.buffers import Vector, iter_blocks

BLOCK_ROWS = 32
"""The rows that are orthogonalized together. An entry costs twice as many multiplications."""

TILE_COLUMNS = 256
"""The columns in one product. NumPy's OpenBLAS would give a larger product to several threads,
whose number changes the rounding, and so the model's hash."""

NEWTON_SCHULZ_STEPS = 4
NEWTON_SCHULZ_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""Muon's a, b and c. Singular values from 0.006 |B| on end between 0.68 and 1.21."""

_HUGE_VALUE_FACTOR = np.float32(2.0**-96)
_MIN_SQUARED_NORM = np.float32(2.0**-100)


def orthogonalize_blocks(matrices: Iterable[Vector]) -> None:
    """Orthogonalize each `BLOCK_ROWS` rows of some matrices in place, up to a factor per block.

    A matrix with more rows than columns is transposed for this, so that it has few blocks. Rows and
    columns of zeros stay exactly zero.

    Args:
        matrices: float32[m, n] each, finite, of any magnitude and rank.

    >>> matrix = np.float32([[3, 3, 0], [0.1, -0.1, 0], [0, 0, 0]])
    >>> orthogonalize_blocks([matrix])
    >>> np.sign(matrix) + 0, bool(matrix[1, 0] > matrix[0, 0] / 2)
    (array([[ 1.,  1.,  0.],
           [ 1., -1.,  0.],
           [ 0.,  0.,  0.]], dtype=float32), True)
    """
    blocks = [block for matrix in matrices for block in _split_into_blocks(matrix)]
    if not blocks:
        return
    size = max(len(block) for block in blocks)
    grams = np.zeros((len(blocks), size, size), np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        for block, gram in zip(blocks, grams, strict=True):
            _compute_gram_matrix(block, gram)
            if not gram.trace() < np.inf:
                block[:] *= _HUGE_VALUE_FACTOR
                _compute_gram_matrix(block, gram)
    for block, padded in zip(blocks, _multiply_newton_schulz_factors(grams), strict=True):
        factor = padded[: len(block), : len(block)]
        for columns in iter_blocks(block.shape[1], TILE_COLUMNS):
            block[:, columns] = factor @ block[:, columns]


def _split_into_blocks(matrix: Vector) -> list[Vector]:
    if matrix.shape[0] > matrix.shape[1]:
        matrix = matrix.T
    if len(matrix) == 1:  # a single row would keep its direction
        return []
    return [matrix[rows] for rows in iter_blocks(len(matrix), BLOCK_ROWS)]


def _compute_gram_matrix(block: Vector, out: Vector) -> None:
    """Write B B^T to the first rows and columns of `out`."""
    gram = out[: len(block), : len(block)]
    gram[:] = 0
    for columns in iter_blocks(block.shape[1], TILE_COLUMNS):
        tile = block[:, columns]
        gram += tile @ tile.T


def _multiply_newton_schulz_factors(grams: Vector) -> Vector:
    """Return the product of the iteration's factors for each B B^T, float32[blocks, m, m]."""
    a, b, c = map(np.float32, NEWTON_SCHULZ_COEFFICIENTS)
    # A block too small for its squares gets the factor a^4 I, and so keeps its signs.
    squared_norms = grams.trace(axis1=1, axis2=2).clip(_MIN_SQUARED_NORM)
    grams = grams / squared_norms[:, None, None]
    identity = np.eye(grams.shape[1], dtype=np.float32)
    product: Vector = identity
    for step in range(1, NEWTON_SCHULZ_STEPS + 1):
        factor = a * identity + (b * identity + c * grams) @ grams
        product = np.matmul(factor, product)
        if step < NEWTON_SCHULZ_STEPS:
            grams = np.matmul(factor @ grams, factor)
    return product
