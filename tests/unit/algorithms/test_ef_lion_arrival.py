"""The edge of `ef-lion` has the bits of the plain formulas, in whatever order ballots arrive."""

from dataclasses import replace

import numpy as np
import pytest

from hierfl.algorithms import ef_lion, scaled_signs_mean
from hierfl.algorithms.aggregation import BallotAggregator
from hierfl.algorithms.base import Settings, Step
from hierfl.numerics import accelerator, signs
from hierfl.numerics.layout import Layout

LAYOUT = Layout(("a", "b", "none", "c", "d"), ((9, 31), (9,), (0,), (2, 3, 41), (70,)))
STEPS = 8
LR = np.float32(0.01)


def compute_plain_mean(scales, ballots, weights, method):
    """Return the mean of S_k b_k from whole vectors; `weights` are those of late ballots."""
    median = np.median([*scales.values()], axis=0)
    limit = np.where(median > 0, 4 * median, 4 * median.max())
    mean = np.zeros(LAYOUT.d, np.float32)
    for device, ballot in sorted(ballots.items()):
        scale = scales.get(device, median)
        if method == "clip" and device in scales:
            scale = np.minimum(scale, limit)
        share = weights[device] / len(weights) if weights else 1 / len(ballots)
        mean += np.float32(share) * (ballot * scale)
    return mean


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.parametrize("counts_late_ballots", [False, True])
def test_steps_have_the_bits_of_the_formulas(seed, counts_late_ballots, monkeypatch):
    generator = np.random.default_rng(seed)
    monkeypatch.setattr(scaled_signs_mean, "BLOCK_COORDINATES", 64)
    monkeypatch.setattr(accelerator, "CACHE_BLOCK_COORDINATES", 128)
    monkeypatch.setattr(ef_lion, "MAX_EXPANDED_SCALES", generator.choice([0, 1 << 22]))
    devices = int(generator.choice([1, 2, 3, 4, 7, 20]))
    method = "clip" if seed % 4 else "mean"
    settings = Settings(steps=STEPS, options={"aggregation": method})
    algorithm = ef_lion.EFLion(LAYOUT, settings)
    state = algorithm.edge_state()
    for array in state.values():
        array[:] = generator.standard_normal(LAYOUT.d, np.float32)
    correction = 1 / (1 + 20 * STEPS * LR) * (state["common"] - state["own"])
    momentum = state["momentum"].copy()
    edge_round = algorithm.edge_round(state, [1] * devices)
    scales = {}
    missed = np.zeros(devices, int)
    for step in range(1, STEPS + 1):
        at = Step(0, "east", 1, step, LR)
        voters = devices if generator.random() < 0.7 else generator.integers(devices) + 1
        prepared_before = generator.choice([0, 0, 0, 1, devices])  # it can be late or left out
        ballots = {}
        for device in generator.permutation(devices)[:voters].tolist():
            if len(ballots) == prepared_before:
                edge_round.prepare_step(at, devices)
            head = b""
            if not scales or generator.random() < (0.02 if device in scales else 0.9):
                magnitudes = generator.lognormal(generator.normal(0, 2), 1, LAYOUT.d)
                magnitudes[:31] *= generator.integers(2)  # a row without a gradient
                head = algorithm.scales_codec.encode(magnitudes.astype(np.float32))
                scales[device] = algorithm.scales_codec.decode(head)
            ballots[device] = generator.choice(np.float32([-1, 1]), LAYOUT.d)
            edge_round.add(device, head + signs.pack(ballots[device]).tobytes())

        if counts_late_ballots:
            weights = {k: (missed[k] + 1) * (k in ballots) for k in range(devices)}
            if {*weights.values()} != {1}:
                at = replace(at, ballot_weights=weights)
            missed += 1
            missed[[*ballots]] = 0
        mean = compute_plain_mean(scales, ballots, at.ballot_weights, method)
        corrected = mean + correction
        direction = algorithm.beta_1 * momentum + (1 - algorithm.beta_1) * corrected
        momentum = algorithm.beta_2 * momentum + (1 - algorithm.beta_2) * corrected
        assert edge_round.decide(at) == np.packbits(direction < 0, bitorder="little").tobytes()
        assert state["momentum"].tobytes() == momentum.tobytes()


def test_the_last_ballot_is_all_that_is_left_to_add_if_ballots_arrive_in_order(monkeypatch):
    algorithm = ef_lion.EFLion(LAYOUT, Settings(steps=2))
    edge_round = algorithm.edge_round(algorithm.edge_state(), [1] * 4)
    ones = np.ones(LAYOUT.d, np.float32)
    bits = signs.pack(ones).tobytes()
    for device in range(4):
        edge_round.add(device, algorithm.scales_codec.encode(ones) + bits)
    edge_round.decide(Step(0, "east", 1, 1, LR))
    unpacked = []
    unpack = signs.unpack_block
    monkeypatch.setattr(signs, "unpack_block", lambda *args: unpacked.append(1) or unpack(*args))
    at = Step(0, "east", 1, 2, LR)
    edge_round.prepare_step(at, 4)
    for device in range(4):
        edge_round.add(device, bits)
        assert len(unpacked) == device + 1
    edge_round.decide(at)
    assert len(unpacked) == 4


def test_an_aggregator_s_own_way_to_combine_is_used():
    class Opposite(BallotAggregator):
        def combine_vectors(self, d, weights, vectors):
            return -super().combine_vectors(d, weights, vectors)

    algorithm = ef_lion.EFLion(LAYOUT, Settings(steps=1))
    algorithm.aggregation = Opposite("mean")
    edge_round = algorithm.edge_round(algorithm.edge_state(), [1])
    ones = np.ones(LAYOUT.d, np.float32)
    edge_round.add(0, algorithm.scales_codec.encode(ones) + signs.pack(ones).tobytes())
    assert edge_round.decide(Step(0, "east", 1, 1, LR)) == signs.pack(-ones).tobytes()
