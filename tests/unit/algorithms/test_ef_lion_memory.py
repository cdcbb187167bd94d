"""`ef-lion` works on slices of the model at edges and the cloud, with the bits of whole vectors."""

import tracemalloc

import numpy as np
import pytest

from hierfl.algorithms import ef_lion
from hierfl.algorithms.aggregation import AGGREGATION_METHODS, BallotAggregator
from hierfl.algorithms.base import Settings, Step, WeightedReport
from hierfl.codecs.scales import RowColumnMeans
from hierfl.numerics.layout import Layout


def test_every_slice_of_the_scales_is_that_of_the_outer_product():
    summary = RowColumnMeans(Layout(("a", "w", "b"), ((2,), (3, 4), (3,))))
    means = np.random.default_rng(0).random(summary.size, np.float32)
    matrix = np.outer(means[1:4], means[4:8] / means[4:8].mean())
    expected = [*[means[0]] * 2, *matrix.flat, *[means[8]] * 3]
    for stop in range(18):
        for start in range(stop):
            assert [*summary.expand_slice(means, slice(start, stop))] == expected[start:stop]


@pytest.mark.parametrize("method", AGGREGATION_METHODS)
def test_slices_of_scales_are_clipped_like_whole_vectors(method):
    scales = np.random.default_rng(0).random((3, 50), np.float32) * np.float32([[1], [2], [90]])
    scales[:2, 10] = 0
    aggregator = BallotAggregator(method)
    readers = aggregator.clip_scale_readers(50, [row.__getitem__ for row in scales])
    for read, whole in zip(readers, aggregator.clip_scales([*scales]), strict=True):
        np.testing.assert_array_equal(read(slice(8, 40)), whole[8:40])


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
