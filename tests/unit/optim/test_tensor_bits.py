"""The node's codec in PyTorch and the parent's in NumPy, against the formula."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch.testing import assert_close

from hierfl.codecs.tensor_signs import TensorSignsCodec
from hierfl.learning.runtime.compute_device import as_gpu_vector
from hierfl.learning.runtime.joint_copies import run_together
from hierfl.numerics import signs
from hierfl.numerics.zero_signs import make_cancelling_thresholds
from hierfl.optim import tensor_bits
from tests.support.nodes.voting_nodes import send_one_bit


def encode_residual(codec, residual):
    return run_together([tensor_bits.encode_residual(codec, residual)])[0]


def decode_into(codec, payload, target):
    (loaded,) = run_together([tensor_bits.load_payloads(codec, [payload], target.device)])
    tensor_bits.decode_into(codec, loaded[0], target)


@pytest.mark.parametrize("scale", [1e-20, 1.0, 1e12])
@pytest.mark.parametrize("shape", [(), (9,), (1, 5), (5, 1), (3, 2, 3), (300_001,), (1601, 333)])
def test_both_ends_compute_the_formula(shape, scale):
    values = scale * torch.randn(shape, generator=torch.Generator().manual_seed(0))
    expected = send_one_bit(values.double()).float()
    codec = TensorSignsCodec(shape)
    at_node = values.clone()
    at_parent = values.clone().view(codec.rows, codec.columns)
    payloads = encode_residual(codec, at_node), codec.encode_residual(at_parent.numpy())
    for payload, residual in zip(payloads, (at_node, at_parent.view(shape)), strict=True):
        decoded = torch.empty(shape)
        decode_into(codec, payload, decoded)
        assert_close(decoded, expected, rtol=1e-5, atol=0)
        assert_close(decoded + residual, values, rtol=0, atol=1e-5 * scale)


def test_the_payload_has_these_bytes():
    payload = TensorSignsCodec((2, 3)).encode_residual(np.float32([[2, -2, 2], [0, 0, 0]]))
    # The exponent; the rows' means 2^1 and 0; the columns' means 2^0; the second sign is negative.
    assert payload == bytes([0, 249, 0, 241, 241, 241, 0b10])


@pytest.mark.parametrize("pattern", ["arrow", "diagonal", "heavy tails"])
def test_error_feedback_delivers_the_sum_of_the_gradients(pattern):
    generator = torch.Generator().manual_seed(0)
    gradient = torch.eye(32) * (pattern == "diagonal")
    if pattern == "arrow":
        gradient[0] = gradient[:, 0] = 1
    if pattern == "heavy tails":
        gradient.cauchy_(generator=generator)
    codec = TensorSignsCodec(gradient.shape)
    residual = torch.zeros_like(gradient)
    for _ in range(1000):
        encode_residual(codec, residual.add_(gradient))
    assert residual.norm() < 0.05 * (1000 * gradient).norm()


@pytest.mark.parametrize("d", [1, 8, 4096, 10_001])
def test_an_accelerator_packs_as_the_cpu_does(d):
    values = torch.randint(-1, 2, (d,), generator=torch.Generator().manual_seed(d)).float()
    for limits in (signs.ZERO_IS_POSITIVE_THRESHOLDS, make_cancelling_thresholds(1, 3, 5, True)):
        expected = np.packbits(values.numpy() < np.resize(limits, d), bitorder="little")
        assert signs.pack(as_gpu_vector(values), limits).tobytes() == expected.tobytes()


@pytest.mark.parametrize("repeats", [1, 50_001])
def test_a_vectors_zeros_stay_zero_at_both_ends(repeats):
    values = torch.tensor([3.0, 0, -1, 0]).repeat(repeats)
    codec = TensorSignsCodec(values.shape)
    at_parent = values.clone()
    payload = encode_residual(codec, values)
    assert payload == codec.encode_residual(at_parent.numpy()[:, None], masks_zeros=True)
    assert repeats > 1 or payload == np.float32(2).tobytes() + bytes([0b100, 0b101])
    assert values.tolist() == at_parent.tolist() == [1, 0, 1, 0] * repeats
    decode_into(codec, payload, values)
    assert values.tolist() == [2, 0, -2, 0] * repeats
