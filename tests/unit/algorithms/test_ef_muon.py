"""What `ef-muon` adds to `ef-lion`: scales in each ballot, and an orthogonalized direction."""

import numpy as np
import pytest

from hierfl.algorithms.base import Settings, Step
from hierfl.algorithms.ef_muon import EFMuon
from hierfl.algorithms.mean import MAX_BALLOT_MAGNITUDE
from hierfl.errors import PayloadError
from hierfl.numerics import signs
from hierfl.numerics.layout import Layout

LAYOUT = Layout(("table", "bias", "kernel", "empty"), ((50, 8), (8,), (6, 4, 3), (0, 3)))
LR = np.float32(2.0**-8)
STEPS = 10


def train_cluster(draw_gradient, rounds=3, devices=3):
    """Return the weights that a cluster reaches from zero."""
    algorithm = EFMuon(LAYOUT, Settings(steps=STEPS))
    states = [algorithm.device_state() for _ in range(devices)]
    edge_state = algorithm.edge_state()
    weights = np.zeros(LAYOUT.d, np.float32)
    for round_ in range(1, rounds + 1):
        edge_round = algorithm.edge_round(edge_state, [1] * devices)
        for step in range(1, STEPS + 1):
            for device, state in enumerate(states):
                own = Step(1, f"d{device}", round_, step, LR, device=device, devices=devices)
                ballot = algorithm.ballot(state, draw_gradient(), own)
                assert len(ballot) == algorithm.sizes().ballot
                edge_round.add(device, ballot)
            at = Step(1, "edge", round_, step, LR)
            algorithm.apply(weights, edge_round.decide(at), at)
        edge_round.report(at)
    return weights


def test_rows_and_columns_without_a_gradient_stay_where_they_are():
    generator = np.random.default_rng(0)
    is_used = np.ones(LAYOUT.d, np.float32)
    tensors = LAYOUT.views(is_used)
    tensors["table"][::2] = 0  # tokens that never occur
    tensors["kernel"][:, 1] = 0  # a silent input
    trend = generator.standard_normal(LAYOUT.d, np.float32)
    weights = train_cluster(
        lambda: is_used * (trend + generator.standard_normal(LAYOUT.d, np.float32))
    )
    assert not weights[is_used == 0].any()
    assert abs(weights[is_used == 1]).mean() > 10 * LR


def test_a_weak_direction_moves_as_fast_as_a_strong_one():
    strong, weak = (
        np.outer(*(np.resize(pattern, size) for size in (50, 8))) for pattern in ([1, 1], [1, -1])
    )
    gradient = np.zeros(LAYOUT.d, np.float32)
    LAYOUT.views(gradient)["table"][:] = strong + weak / 10
    algorithm = EFMuon(LAYOUT, Settings())
    algorithm.shape_direction(gradient)
    table = LAYOUT.views(gradient)["table"]
    assert 0.55 < np.sum(table * weak) / np.sum(table * strong) < 1.8


@pytest.mark.parametrize("magnitude", [0, 1e-44, 1e-25, 1e25])
def test_gradients_of_any_magnitude_give_whole_steps(magnitude):
    weights = train_cluster(lambda: np.full(LAYOUT.d, magnitude, np.float32), rounds=1)
    steps = STEPS if magnitude > 1e-38 else 0  # a decaying momentum can stay at 1e-44 for ever
    assert (weights == -steps * LR).all()


def test_scales_that_could_overflow_are_refused():
    algorithm = EFMuon(LAYOUT, Settings())
    edge_round = algorithm.edge_round(algorithm.edge_state(), [1])
    magnitudes = np.ones(LAYOUT.d, np.float32)
    LAYOUT.views(magnitudes)["table"][3] = 2 * MAX_BALLOT_MAGNITUDE
    with pytest.raises(PayloadError, match="scales above"):
        edge_round.add(0, algorithm.scales_codec.encode(magnitudes) + bytes(signs.pack(magnitudes)))
