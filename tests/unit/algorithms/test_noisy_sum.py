"""Noise that several devices share: the sum hides a sample as well as the accountant assumes."""

from __future__ import annotations

import math

import numpy as np
import pytest

from hierfl.algorithms.base import Settings, Step
from hierfl.algorithms.noisy_sum import (
    LEVELS_PER_NOISE_STD,
    MAX_GRADIENT_NOISE_STDS,
    NoisySumSignSGD,
)
from hierfl.numerics.bit_planes import pack_bit_planes, unpack_bit_planes
from hierfl.numerics.layout import Layout
from hierfl.planning.privacy import RENYI_ORDERS

AT = Step(1, "east", 1, 1, np.float32(0.01))
SPAN = 60


def rounded(mean: float) -> np.ndarray:
    """Return the probabilities of the integers from -SPAN to SPAN of one device's coordinate."""
    edges = (np.arange(-SPAN, SPAN + 2) - 0.5 - mean) / LEVELS_PER_NOISE_STD
    upper = np.array([math.erfc(edge / math.sqrt(2)) / 2 for edge in np.abs(edges)])
    # The difference of the tails on the same side, so that small probabilities keep their digits.
    return np.where(
        edges[:-1] >= 0,
        upper[:-1] - upper[1:],
        np.where(edges[1:] <= 0, upper[1:] - upper[:-1], 1 - upper[:-1] - upper[1:]),
    )


def total(means: np.ndarray) -> np.ndarray:
    """Return the probabilities of the sum of several devices."""
    found = np.ones(1)
    for mean in means:
        found = np.convolve(found, rounded(mean))
    return found


@pytest.mark.parametrize("devices", [3, 10])
def test_a_sum_of_rounded_noise_reveals_no_more_than_a_gaussian(devices: int) -> None:
    """Renyi divergences of the exact distributions against those that the accountant uses."""
    draw = np.random.default_rng(devices)
    for shift in (0.01, 0.2, 1.0, 3.0):  # of one device's coordinate, by one sample
        for _ in range(2):
            means = draw.uniform(
                -MAX_GRADIENT_NOISE_STDS * LEVELS_PER_NOISE_STD,
                MAX_GRADIENT_NOISE_STDS * LEVELS_PER_NOISE_STD,
                devices,
            )
            moved = means.copy()
            moved[0] += shift
            first, second = total(means), total(moved)
            for p, q in ((first, second), (second, first)):
                there = (p > 1e-280) & (q > 1e-280)
                ratio = np.log(p[there]) - np.log(q[there])
                for order in (candidate for candidate in RENYI_ORDERS if candidate * shift < 40):
                    moment = np.logaddexp.reduce(order * ratio + np.log(q[there]))
                    gaussian = order * shift**2 / (2 * devices * LEVELS_PER_NOISE_STD**2)
                    assert moment / (order - 1) <= gaussian * (1 + 1e-6) + 1e-12


def test_the_sum_uses_the_minimum_number_of_bits() -> None:
    layout = Layout(("w",), ((5,),))
    assert [NoisySumSignSGD(layout, Settings(summed=k)).sum_bits(k) for k in (3, 10, 50)] == [
        6,
        7,
        9,
    ]
    algorithm = NoisySumSignSGD(layout, Settings(summed=10, momentum=0.0))
    gradients = np.array([[3, -3, 0.5, -0.4, 11]] * 9 + [[-11, 11, 2, 0, 11]], np.float32)
    integers = np.rint(LEVELS_PER_NOISE_STD * gradients).astype(int).sum(axis=0)
    planes = [algorithm.integers(algorithm.ballot({}, g, AT)) for g in gradients]
    sums = sum(unpack_bit_planes(np.stack(device_planes), 5, np.int64) for device_planes in planes)
    bits = algorithm.sum_bits(10)
    round_ = algorithm.edge_round(state := algorithm.edge_state(), [1] * 10)
    total = pack_bit_planes((sums % 2**bits).astype(np.uint32), bits)
    round_.add_sum(list(total), 10, np.zeros(0))
    wrapped = (integers + 2 ** (bits - 1)) % 2**bits - 2 ** (bits - 1)
    assert state["momentum"].tolist() == wrapped.tolist()
    assert algorithm.marks_held(10) is False and len(round_.decide(AT)) == 1
