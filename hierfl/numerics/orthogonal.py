"""Orthogonalizes matrices in blocks of a few rows, so that the cost is linear in their size."""

from __future__ import annotations

import numpy as np

from hierfl.numerics.buffers import Vector

BLOCK_ROWS = 32
"""The rows that are orthogonalized together. An entry costs twice as many multiplications."""

DAMPING = 1e-5
"""Directions with less than this share of a block's squared norm are not enlarged in full."""


def orthogonalize_blocks(matrix: Vector) -> None:
    """Replace each block B of `BLOCK_ROWS` rows by (B B^T + `DAMPING` |B|^2 I)^(-1/2) B, in place.

    If B = U S V^T, this is nearly U V^T: the block keeps its singular vectors, and its singular
    values become 1. Rows and columns of zeros stay exactly zero.

    Args:
        matrix: float32[m, n], finite, of any magnitude and rank.

    >>> matrix = np.float32([[300, 0, 0], [0, -200, 0], [0, 0, 0]])
    >>> orthogonalize_blocks(matrix)
    >>> matrix.round(3) + 0
    array([[ 1.,  0.,  0.],
           [ 0., -1.,  0.],
           [ 0.,  0.,  0.]], dtype=float32)
    """
    for start in range(0, len(matrix), BLOCK_ROWS):
        block = matrix[start : start + BLOCK_ROWS]
        peak = max(block.max(initial=0), -block.min(initial=0))
        if peak == 0:
            continue
        scaled = block / peak  # so that the squares neither overflow nor vanish
        gram = (scaled @ scaled.T).astype(np.float64)
        values, vectors = np.linalg.eigh(gram)
        root = (vectors / np.sqrt(values.clip(0) + DAMPING * values.sum())) @ vectors.T
        root[gram.diagonal() == 0] = 0  # rounding errors would give such a row signs
        np.matmul(root.astype(np.float32), scaled, out=block)
