"""The orthogonalization in blocks, against the singular value decomposition and PyTorch's Muon."""

import os
import subprocess
import sys

import numpy as np
import pytest
import torch

from hierfl.numerics.orthogonal import BLOCK_ROWS, NEWTON_SCHULZ_STEPS, orthogonalize_blocks

SHAPES = [(2, 2), (10, 96), (32, 800), (70, 300), (300, 70), (1000, 4), (33, 257)]


def draw_matrix(shape, seed=0):
    """Return a matrix in which a few directions dominate, as in a gradient."""
    generator = np.random.default_rng(seed)
    dominant = generator.standard_normal((shape[0], 2)) @ generator.standard_normal((2, shape[1]))
    return (5 * dominant + generator.standard_normal(shape)).astype(np.float32)


def orthogonalize(matrix):
    result = matrix.copy()
    orthogonalize_blocks([result])
    return result


def split_blocks(matrix):
    if matrix.shape[0] > matrix.shape[1]:
        matrix = matrix.T
    return np.split(matrix, range(BLOCK_ROWS, len(matrix), BLOCK_ROWS))


@pytest.mark.parametrize("shape", SHAPES)
def test_a_block_keeps_its_singular_vectors_and_gets_singular_values_near_one(shape):
    matrix = draw_matrix(shape)
    for block, result in zip(
        split_blocks(matrix), split_blocks(orthogonalize(matrix)), strict=True
    ):
        left, values, right = np.linalg.svd(block.astype(float), full_matrices=False)
        inner = left.T @ result @ right.T / np.linalg.norm(block)
        np.testing.assert_allclose(inner, np.diag(inner.diagonal()), atol=0.01)
        enlarged = inner.diagonal()[values > 0.006 * np.linalg.norm(block)]
        assert 0.67 < enlarged.min() <= enlarged.max() < 1.22


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this PyTorch has no Muon")
@pytest.mark.parametrize("shape", [(32, 800), (10, 96), (500, 20)])
def test_the_direction_of_one_block_is_that_of_pytorch_s_muon(shape):
    gradient = draw_matrix(shape)
    weights = torch.zeros(shape, requires_grad=True)
    weights.grad = torch.from_numpy(gradient.copy())
    torch.optim.Muon([weights], momentum=0.0, nesterov=False, ns_steps=NEWTON_SCHULZ_STEPS).step()
    step = -weights.detach().numpy()
    # PyTorch computes in bfloat16.
    assert np.corrcoef(step.flat, orthogonalize(gradient).flat)[0, 1] > 0.98
    assert np.corrcoef(step.flat, gradient.flat)[0, 1] < 0.8


def test_matrices_do_not_affect_each_other():
    matrices = [draw_matrix(shape) for shape in SHAPES]
    alone = [orthogonalize(matrix) for matrix in matrices]
    orthogonalize_blocks(matrices)
    for together, expected in zip(matrices, alone, strict=True):
        np.testing.assert_allclose(together, expected, atol=0.01 * abs(expected).max())


@pytest.mark.parametrize("shape", SHAPES[1:])
def test_rows_and_columns_of_zeros_stay_zero(shape):
    matrix = draw_matrix(shape)
    matrix[1::3] = 0
    matrix[:, ::3] = 0
    assert np.array_equal(orthogonalize(matrix) == 0, matrix == 0)


@pytest.mark.parametrize("magnitude", [0, 1e-44, 1e-30, 1e-19, 1e-12, 1, 1e17, 1e19, 1e30, 8e37])
@pytest.mark.parametrize("shape", [(1, 9), (9, 1), (32, 300), (40, 3)])
def test_a_matrix_of_rank_one_keeps_its_signs_at_any_magnitude(shape, magnitude):
    generator = np.random.default_rng(0)
    rows, columns = (generator.choice([-2, -1, 1, 2], size) for size in shape)
    matrix = (magnitude * np.outer(rows, columns)).astype(np.float32)
    result = orthogonalize(matrix)
    assert np.isfinite(result).all()
    assert np.array_equal(np.sign(result), np.sign(matrix))


@pytest.mark.parametrize("power", [-45, 30, 70, 110])
def test_the_signs_do_not_depend_on_the_magnitude(power):
    matrix = draw_matrix((70, 300))
    scaled = orthogonalize(matrix * np.float32(2.0**power))
    assert np.array_equal(np.sign(scaled), np.sign(orthogonalize(matrix)))


def test_the_bits_do_not_depend_on_the_number_of_threads():
    program = (
        "import hashlib, numpy as np; from hierfl.numerics.orthogonal import orthogonalize_blocks\n"
        "draws = np.random.default_rng(0)\n"
        "shapes = (32, 784), (70, 5001), (999, 40)\n"
        "parts = [draws.standard_normal(shape, np.float32) for shape in shapes]\n"
        "orthogonalize_blocks(parts)\n"
        "print(hashlib.sha256(b''.join(part.tobytes() for part in parts)).hexdigest())"
    )
    hashes = {
        subprocess.check_output(
            [sys.executable, "-c", program], env={**os.environ, "OPENBLAS_NUM_THREADS": threads}
        )
        for threads in ("1", "2", "8")
    }
    assert len(hashes) == 1
