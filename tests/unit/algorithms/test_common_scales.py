"""Error feedback with scales that a cluster shares: the sums lose nothing for good."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from hierfl.algorithms.base import Algorithm, Settings, Step
from hierfl.algorithms.common_scales import (
    SECURE_SUM_VARIANTS,
    CommonScalesMixin,
    SummedEFFedAvg,
    SummedEFLion,
    SummedEFMuon,
    SummedEFSignSGD,
)
from hierfl.codecs.scales import RowColumnMeans
from hierfl.config import load_config
from hierfl.errors import ConfigError, PayloadError
from hierfl.numerics.bit_planes import pack_bit_planes, unpack_bit_planes
from hierfl.numerics.layout import Layout
from hierfl.planning.plan import resolve_config

LAYOUT = Layout(("w", "b"), ((6, 5), (4,)))
D, DEVICES, STEPS = LAYOUT.d, 5, 6
WEIGHTS = (0.5, 0.5, 1.0, 1.0, 2.0)


def at(step: int, weight: float = 1.0) -> Step:
    return Step(1, "node", 2, step, np.float32(0.1), weight)


def add(algorithm: Algorithm, round_: Any, ballots: list[bytes]) -> None:
    """Add ballots as `secure-sum` does."""
    planes = [np.stack(algorithm.integers(ballot)) for ballot in ballots]
    total = sum(unpack_bit_planes(ballot_planes, D, np.int64) for ballot_planes in planes)
    bits = algorithm.sum_bits(len(ballots))
    assert total.max() < 2**bits <= 256
    figures = np.sum([algorithm.figures(ballot) for ballot in ballots], axis=0)
    round_.add_sum(list(pack_bit_planes(total.astype(np.uint32), bits)), len(ballots), figures)


@pytest.mark.parametrize("kind", [SummedEFMuon, SummedEFLion, SummedEFSignSGD, SummedEFFedAvg])
def test_the_rounding_error_of_a_sum_is_carried_into_later_sums(
    kind: type[CommonScalesMixin],
) -> None:
    algorithm = kind(LAYOUT, Settings(steps=STEPS, summed=DEVICES, momentum=0.0))
    edge, draw = algorithm.edge_state(), np.random.default_rng(3)
    states = [algorithm.device_state() for _ in range(DEVICES)]
    unit = np.float32(0.1) if kind is SummedEFFedAvg else np.float32(1)  # it sends steps
    for number in range(3):
        round_ = algorithm.edge_round(edge, [10] * DEVICES)
        told, meant, summed = round_.greet(), np.zeros(D), np.zeros(D)
        assert bool(told) == (number > 0)
        left = np.mean([state["residual"] for state in states], axis=0)
        for state in states:
            algorithm.accept(state, told, at(0))
        for step in range(1, STEPS + 1):
            ballots = []
            for state, weight in zip(states, WEIGHTS, strict=True):
                gradient = draw.normal(0.3, 1, D).astype(np.float32) / (1 + number)
                meant += unit * weight * gradient / DEVICES
                ballots.append(algorithm.ballot(state, gradient, at(step, weight)))
            assert len(algorithm.figures(ballots[0])) == algorithm.sizes().scales // 8 * (step == 1)
            add(algorithm, round_, ballots)
            summed += round_.combine(at(step))
            round_.decide(at(step))
        if number:  # in the first round, each device has its own scales
            rest = np.mean([state["residual"] for state in states], axis=0)
            np.testing.assert_allclose(summed + rest, left + meant, atol=1e-4)
            assert np.abs(rest).max() < 0.2 * unit


def test_scales_are_the_products_of_the_means_of_rows_and_columns() -> None:
    common = RowColumnMeans(Layout(("w", "b"), ((2, 2), (2,))))
    magnitudes = np.array([1, 1, 3, 3, 0.5, 1.5], np.float32)
    assert common.expand_to_scales(common.compute_means(magnitudes)).tolist() == [1, 1, 3, 3, 1, 1]
    assert not common.expand_to_scales(np.zeros(common.size, np.float32)).any()


def test_options_that_need_individual_ballots_are_refused() -> None:
    for options in ({"aggregation": "trust"}, {"aggregation": "median"}, {"fraction": 0.5}):
        algorithm = {"name": "ef-signsgd", "options": options}
        with pytest.raises(ConfigError, match=r"with privacy\.kind: secure-sum"):
            resolve_config(load_config(None, [f"algorithm={algorithm}", "privacy.kind=secure-sum"]))
    with pytest.raises(PayloadError, match="means"):
        SummedEFLion(LAYOUT, Settings(summed=3)).accept({}, b"1234", at(0))
    assert all(issubclass(variant, known) for known, variant in SECURE_SUM_VARIANTS.items())
