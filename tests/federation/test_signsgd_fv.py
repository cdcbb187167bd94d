"""Federated voting: weights are log likelihood ratios, and liars are found."""

from __future__ import annotations

import logging
import math
from collections import defaultdict

import numpy as np
import pytest

from hierfl.algorithms.base import Settings, Step
from hierfl.algorithms.signsgd_fv import (
    WARM_UP_BALLOTS,
    SignSGDFV,
    _WeightedVoteRound,
    compute_error_rates,
    compute_vote_weights,
    find_suspect_devices,
)
from hierfl.clients.device import TrainingDevice
from hierfl.deploy.launcher import in_process
from hierfl.numerics import signs
from hierfl.numerics.layout import Layout
from tests.federation.moving_devices import COMMUTERS, run

D, K = 4000, 5
LAYOUT = Layout(("w",), ((D,),))
FLIPS = (0.05, 0.2, 0.3, 0.4, 0.9)
"""With what probability each device's bit is wrong; the last one lies."""


def vote(steps: int) -> tuple[dict[str, np.ndarray], list[float]]:
    """Return an edge's state after some steps, and each decision's share of wrong signs."""
    algorithm, draw = SignSGDFV(LAYOUT, Settings(steps=steps)), np.random.default_rng(0)
    state, wrong = algorithm.edge_state(), []
    round_ = algorithm.edge_round(state, [10] * K)
    for s in range(1, steps + 1):
        truth = draw.random(D) < 0.5
        for device, p in enumerate(FLIPS):
            bits = np.packbits(truth ^ (draw.random(D) < p), bitorder="little")
            round_.add(device, bits.tobytes())
        decision = round_.decide(Step(1, "edge", 1, s, np.float32(0.01)))
        wrong.append(float(((signs.unpack(decision, D) < 0) != truth).mean()))
    round_.report(Step(1, "edge", 1, steps, np.float32(0.01)))
    return state, wrong


@pytest.mark.medium
def test_votes_are_counted_equally_at_first_and_then_by_their_log_likelihood_ratio() -> None:
    state, wrong = vote(WARM_UP_BALLOTS - 1)
    assert np.array_equal(compute_vote_weights(state), np.ones(K))
    majority = float(np.mean(wrong))
    state, wrong = vote(200)
    rates = compute_error_rates(state)
    np.testing.assert_allclose(compute_vote_weights(state), np.log((1 - rates) / rates), rtol=1e-5)
    assert np.abs(rates - FLIPS).max() < 0.1
    assert (
        list(np.argsort(-compute_vote_weights(state))) == list(range(K))
        and compute_vote_weights(state)[-1] < 0
    )
    # The likeliest sign is wrong as seldom as the surest device's, and seldomer than the majority.
    assert float(np.mean(wrong[WARM_UP_BALLOTS:])) < min(majority / 2, float(FLIPS[0]) + 0.01)


def test_a_probably_dishonest_device_is_named(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        state, _ = vote(60)
    assert find_suspect_devices(state) == [K - 1]
    assert "edge, round 1: device 5 of 5 differs" in caplog.text
    assert find_suspect_devices(vote(WARM_UP_BALLOTS - 1)[0]) == []


def test_a_weight_is_bounded_and_a_new_device_has_a_vote() -> None:
    algorithm = SignSGDFV(LAYOUT, Settings(steps=WARM_UP_BALLOTS))
    state = algorithm.edge_state()
    round_ = algorithm.edge_round(state, [1, 1])
    for s in range(1, WARM_UP_BALLOTS + 1):
        round_.add(0, signs.pack(np.ones(D, np.float32)).tobytes())
        round_.decide(Step(1, "edge", 1, s, np.float32(0.01)))
    np.testing.assert_allclose(compute_vote_weights(state), [math.log(99), 1], rtol=1e-5)
    alone = signs.pack(-np.ones(D, np.float32)).tobytes()
    round_.add(1, alone)  # such as with participation 0.5
    assert round_.decide(Step(1, "edge", 2, 1, np.float32(0.01))) == alone


def test_a_device_with_few_gradients_is_not_taken_for_dishonest() -> None:
    """The votes of devices without a gradient cancel, so that they differ."""
    algorithm, draw = SignSGDFV(LAYOUT, Settings(steps=60)), np.random.default_rng(1)
    state = algorithm.edge_state()
    round_ = algorithm.edge_round(state, [10] * 2)
    for s in range(1, 61):
        gradient = np.where(np.arange(D) % 20, 0, draw.standard_normal(D)).astype(np.float32)
        for device in range(2):
            at = Step(1, f"d-{device}", 1, s, np.float32(0.01), device=device, devices=2)
            round_.add(device, algorithm.ballot({"momentum": 0 * gradient}, gradient, at))
        round_.decide(Step(1, "edge", 1, s, np.float32(0.01)))
    assert compute_error_rates(state).max() < 0.01 and not find_suspect_devices(state)


def select_the_last(*, devices, count, **others):
    return [device.name for device in devices[-count:]]


@pytest.mark.medium
@pytest.mark.parametrize(
    "keys",
    [
        ["algorithm.participation=0.6"],
        ["algorithm.participation=0.6", f"algorithm.selection={__name__}:select_the_last"],
        ["failover={}"],
        [COMMUTERS],
    ],
    ids=["sampling", "selection", "failover", "mobility"],
)
def test_a_device_is_judged_by_the_votes_that_its_gradient_has_turned(keys, tmp_path, monkeypatch):
    """A plain loop over what the devices have sent, and would have sent without a gradient."""
    ballots = defaultdict(list)
    decisions = {}
    edge_states = {}
    compute_ballot = TrainingDevice._compute_ballot
    decide = _WeightedVoteRound.decide

    def unpack(packed):
        return np.unpackbits(np.frombuffer(packed, np.uint8), bitorder="little")

    def note_ballot(device, step):
        sent = compute_ballot(device, step)
        at = device.location.make_step(device.start, step)
        idle = at.signs(np.zeros(device.algorithm.layout.d, np.float32))
        ballots[device.edge, device.start.round, step].append((unpack(sent.ballot), unpack(idle)))
        return sent

    def note_decision(edge_round, at):
        edge_states[at.node] = edge_round._state
        decisions[at.node, at.round, at.step] = decide(edge_round, at)
        return decisions[at.node, at.round, at.step]

    monkeypatch.setattr(TrainingDevice, "_compute_ballot", note_ballot)
    monkeypatch.setattr(_WeightedVoteRound, "decide", note_decision)
    monkeypatch.setattr(in_process, "count_usable_cores", lambda: 1)
    edges = "edges=[{name: east, devices: 5}, {name: west, devices: 5}]"
    run(tmp_path / "run", "algorithm.name=signsgd-fv", "algorithm.rounds=3", edges, *keys)
    expected = defaultdict(float)
    for (edge, round_, step), pairs in ballots.items():
        decision = unpack(decisions[edge, round_, step])
        for sent, idle in pairs:
            turned = sent != idle
            expected[edge] += np.mean(sent[turned] != decision[turned])
    found = {edge: state["errors"].sum() for edge, state in edge_states.items()}
    assert found == pytest.approx(expected) and min(found.values()) > 0
