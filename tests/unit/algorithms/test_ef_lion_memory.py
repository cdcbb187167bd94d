"""`ef-lion` works on slices of the model at all nodes, with the bits of whole vectors."""

import tracemalloc

import numpy as np
import pytest

from hierfl.algorithms import ef_lion
from hierfl.algorithms.aggregation import AGGREGATION_METHODS, BallotAggregator
from hierfl.algorithms.base import Settings, Step, WeightedReport
from hierfl.codecs.scales import RowColumnMeans
from hierfl.numerics.accelerator import CACHE_BLOCK_COORDINATES
from hierfl.numerics.layout import Layout


def test_every_slice_of_the_scales_is_that_of_the_outer_product():
    summary = RowColumnMeans(Layout(("a", "w", "b"), ((2,), (3, 4), (3,))))
    means = np.random.default_rng(0).random(summary.size, np.float32)
    matrix = np.outer(means[1:4], means[4:8] / means[4:8].mean())
    expected = [*[means[0]] * 2, *matrix.flat, *[means[8]] * 3]
    for stop in range(18):
        for start in range(stop):
            assert [*summary.factorize(means)(slice(start, stop))] == expected[start:stop]


@pytest.mark.parametrize("method", AGGREGATION_METHODS)
def test_slices_of_scales_are_clipped_like_whole_vectors(method):
    scales = np.random.default_rng(0).random((3, 50), np.float32) * np.float32([[1], [2], [90]])
    scales[:2, 10] = 0
    aggregator = BallotAggregator(method)
    readers = aggregator.clip_scale_readers(50, [row.__getitem__ for row in scales])
    for read, whole in zip(readers, aggregator.clip_scales([*scales]), strict=True):
        np.testing.assert_array_equal(read(slice(8, 40)), whole[8:40])


def test_steps_over_several_blocks_have_the_bits_of_the_formulas():
    layout = Layout(("w", "b"), ((3, CACHE_BLOCK_COORDINATES + 1), (10,)))
    algorithm = ef_lion.EFLion(layout, Settings(steps=3))
    generator = np.random.default_rng(0)
    device = algorithm.device_state()
    edge = algorithm.edge_state()
    for array in edge.values():
        array[:] = generator.standard_normal(layout.d, np.float32)
    lr = np.float32(0.01)
    correction = 1 / (1 + 60 * lr) * (edge["common"] - edge["own"])
    momentum = edge["momentum"].copy()
    residual = np.zeros(layout.d, np.float32)
    round_ = algorithm.edge_round(edge, [1])
    for step in (1, 2, 3):
        at = Step(0, "east", 1, step, lr, weight=0.7)
        gradient = generator.standard_normal(layout.d, np.float32)
        round_.add(0, algorithm.ballot(device, gradient, at))
        decision = round_.decide(at)

        residual += np.float32(0.7) * gradient
        sent = np.where(residual < 0, -device["scales"], device["scales"])
        residual -= sent
        corrected = sent + correction
        direction = algorithm.beta_1 * momentum + (1 - algorithm.beta_1) * corrected
        momentum = algorithm.beta_2 * momentum + (1 - algorithm.beta_2) * corrected
        assert device["residual"].tobytes() == residual.tobytes()
        assert edge["momentum"].tobytes() == momentum.tobytes()
        assert decision == np.packbits(direction < 0, bitorder="little").tobytes()


def test_a_ballot_without_scales_needs_no_temporary_whole_vector():
    layout = Layout(("w",), ((1000, 1001),))
    algorithm = ef_lion.EFLion(layout, Settings(steps=2))
    device = algorithm.device_state()
    gradient = np.ones(layout.d, np.float32)
    tracemalloc.start()
    try:
        algorithm.ballot(device, gradient, Step(0, "east-0", 1, 2, np.float32(0.01)))
        assert tracemalloc.get_traced_memory()[1] < 0.5 * gradient.nbytes
    finally:
        tracemalloc.stop()


@pytest.mark.medium
def test_a_round_needs_few_vectors_beside_the_state_however_many_devices_there_are():
    layout = Layout(("w",), ((1500, 1001),))
    algorithm = ef_lion.EFLion(layout, Settings(steps=1))
    at = Step(0, "east", 1, 1, np.float32(0.01))
    gradient = np.random.default_rng(0).standard_normal(layout.d, np.float32)
    ballot = algorithm.ballot(algorithm.device_state(), gradient, at)
    edge, cloud = algorithm.edge_state(), algorithm.cloud_state()
    tracemalloc.start()
    try:
        round_ = algorithm.edge_round(edge, [1] * 6)
        for device in range(6):
            round_.add(device, ballot)
        round_.decide(at)
        algorithm.change(cloud, [WeightedReport(0.25, round_.report(at), 0.25)] * 4, at)
        assert tracemalloc.get_traced_memory()[1] < 3.5 * gradient.nbytes
    finally:
        tracemalloc.stop()
