"""EF-Lion's theorems, on problems whose answer is known."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from hierfl.algorithms.base import Change, Settings, State, Step, WeightedReport
from hierfl.algorithms.ef_lion import EFLion
from hierfl.algorithms.late_ballots import LateBallotWeights
from hierfl.codecs.scales import ScalesCodec, decode_log_magnitudes, encode_log_magnitudes
from hierfl.edge.cluster import EdgeCluster
from hierfl.errors import RunFailed
from hierfl.numerics import signs
from hierfl.protocol.messages import Base, BaseAck, OutOfSync
from tests.federation.opposed_clusters import OPPOSED, distance
from tests.federation.toy import LAYOUT, toy

START = np.abs(np.linspace(-1, 1, LAYOUT.d)).mean()
"""How far from it they begin."""


@pytest.mark.slow
def test_plain_voting_misses_the_global_optimum_of_opposed_clusters() -> None:
    assert distance("hier-signsgd", 0.01) > 0.5 * START


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "sets"),
    [
        ("ef-lion", []),
        ("ef-muon", []),
        ("ef-muon", ["algorithm.options.correction_bits=1"]),
        ("ef-muon", ["algorithm.participation=0.5"]),
    ],
)
def test_opposed_clusters_settle_at_the_global_optimum(name: str, sets: list[str]) -> None:
    assert distance(name, 0.01, sets=sets) < 0.15 * START


@pytest.mark.medium
@given(st.integers(0, 2**32), st.sampled_from([1, 4, 8]))
def test_identical_clusters_have_no_corrections(seed: int, bits: int) -> None:
    algorithm = EFLion(LAYOUT, Settings(steps=3, options={"correction_bits": bits}))
    cloud, draw = algorithm.cloud_state(), np.random.default_rng(seed)
    edges = [algorithm.edge_state(), algorithm.edge_state()]
    device, heard = algorithm.device_state(), 0.0
    for round_ in range(1, 5):
        ballots = []
        for step in range(1, 4):
            at = Step(1, "device", round_, step, np.float32(0.01))
            ballots.append(algorithm.ballot(device, draw.standard_normal(LAYOUT.d, "f"), at))
        reports = []
        for state in edges:
            round_at_edge = algorithm.edge_round(state, [1])
            for step, ballot in enumerate(ballots, 1):
                round_at_edge.add(0, ballot)
                at = Step(1, "edge", round_, step, np.float32(0.01))
                round_at_edge.decide(at)
            reports.append(WeightedReport(0.5, round_at_edge.report(at), 0.5))
        change = algorithm.change(cloud, reports, Step(1, "cloud", round_, 0, np.float32(0.01)))
        for state in edges:
            algorithm.receive(state, change.edges)
            heard += np.abs(state["own"]).sum()
            np.testing.assert_allclose(state["common"], state["own"], atol=1e-5)
    assert heard > 0


def test_the_residual_and_what_was_sent_are_what_was_meant() -> None:
    algorithm = EFLion(LAYOUT, Settings(steps=5))
    state, scales = algorithm.device_state(), algorithm.scales_codec
    draw = np.random.default_rng(0)
    meant, sent = np.zeros(LAYOUT.d), np.zeros(LAYOUT.d)
    scale = np.zeros(LAYOUT.d, np.float32)
    for round_ in (1, 2):
        for step in range(1, 6):
            gradient = draw.standard_normal(LAYOUT.d, np.float32)
            at = Step(1, "device", round_, step, np.float32(0), weight=1.5)
            ballot = algorithm.ballot(state, gradient, at)
            meant += 1.5 * gradient
            head = scales.size if step == 1 else 0
            assert len(ballot) == head + signs.count_packed_bytes(LAYOUT.d)
            if head:
                scale = scales.decode(ballot[:head])
            sent += scale * signs.unpack(ballot[head:], LAYOUT.d)
            np.testing.assert_allclose(sent + state["residual"], meant, atol=1e-4)


def test_a_stranger_that_inflates_its_scales_is_clipped() -> None:
    algorithm = EFLion(LAYOUT, Settings(steps=1, admits_strangers=True))
    round_ = algorithm.edge_round(algorithm.edge_state(), [1, 1, 1])
    for device, size in enumerate((0.01, 0.01, 3.0)):
        magnitudes = np.full(LAYOUT.d, size, np.float32)
        bits = signs.pack(np.where(device == 2, -magnitudes, magnitudes)).tobytes()
        round_.add(device, algorithm.scales_codec.encode(magnitudes) + bits)
    at = Step(1, "edge", 1, 1, np.float32(0))
    assert signs.unpack(round_.decide(at), LAYOUT.d).max() == -1  # 1 + 1 - 4 < 0
    np.testing.assert_allclose(round_._sum_of_means, 0.01 * (1 + 1 - 4) / 3, rtol=0.2)  # type: ignore[attr-defined]


@given(hnp.arrays(np.float32, 7, elements=st.floats(2.0**-29, 2.0, width=32)))
def test_eight_bit_logarithms_are_within_half_a_step(x: np.ndarray) -> None:
    error = np.abs(np.log2(decode_log_magnitudes(encode_log_magnitudes(x))) - np.log2(x))
    assert error.max() <= 1 / 16 + 1e-5


@given(hnp.arrays(np.float32, LAYOUT.d, elements=st.floats(0, 2.0, width=32)))
def test_scales_are_finite_and_keep_row_means(x: np.ndarray) -> None:
    scales = ScalesCodec(LAYOUT)
    payload = scales.encode(x)
    assert len(payload) == scales.size == (1 + 5 + 7) + 4
    decoded = scales.decode(payload)
    assert np.isfinite(decoded).all() and (decoded >= 0).all()
    rows = x[:35].reshape(5, 7).mean(axis=1)
    kept = decoded[:35].reshape(5, 7).mean(axis=1)
    seen = rows > 2.0**-29
    np.testing.assert_allclose(kept[seen], rows[seen], rtol=0.05)


def test_a_device_whose_first_ballot_came_too_late_has_the_median_s_scales() -> None:
    algorithm = EFLion(LAYOUT, Settings(steps=2))
    round_ = algorithm.edge_round(algorithm.edge_state(), [1, 1, 1])
    bits = signs.pack(np.ones(LAYOUT.d, np.float32)).tobytes()
    for device in (0, 1):
        round_.add(
            device, algorithm.scales_codec.encode(np.full(LAYOUT.d, 0.01, np.float32)) + bits
        )
    round_.decide(Step(1, "edge", 1, 1, np.float32(0)))
    round_.add(2, bits)
    round_.decide(Step(1, "edge", 1, 2, np.float32(0)))
    np.testing.assert_allclose(round_._sum_of_means, 2 * 0.01, rtol=0.1)  # type: ignore[attr-defined]


@pytest.mark.medium
def test_the_global_control_variate_is_the_mean_for_any_participants() -> None:
    held = {"east-0": 30, "east-1": 10, "east-2": 10, "west-0": 10, "west-1": 20, "west-2": 30}
    sets = ["algorithm.name=ef-lion", "algorithm.participation=0.3", "algorithm.rounds=5"]
    federation = toy(sets, targets=OPPOSED, examples=held)
    own = {"east": np.zeros(LAYOUT.d), "west": np.zeros(LAYOUT.d)}
    algorithm = federation.plan.algorithm
    assert isinstance(algorithm, EFLion)
    original, size = (
        algorithm.change,
        algorithm.sizes().report - algorithm.control_variate_codec.sizes().most,
    )
    shares = set()

    def change(state: State, reports: Sequence[WeightedReport], at: Step) -> Change:
        found = original(state, reports, at)
        for variate, report in zip(own.values(), reports, strict=True):
            variate[:] += algorithm.control_variate_codec.decode(report.payload[size:])
        shares.add(reports[0].share)
        mean = (50 * own["east"] + 60 * own["west"]) / 110
        np.testing.assert_allclose(state["mean"], mean, atol=1e-6)
        return found

    algorithm.change = change  # type: ignore[method-assign]
    federation.run()
    assert len(shares) > 1


def test_an_edge_that_missed_a_round_has_the_global_control_variate_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    move = EdgeCluster.apply_base
    clusters: dict[str, EdgeCluster] = {}
    missed: list[int] = []

    def absent_once(cluster: EdgeCluster, round_: int, base: Base) -> BaseAck | OutOfSync:
        name = cluster.start.node
        clusters[name] = cluster
        if (name, round_) == ("west", 3) and not missed:
            missed.append(round_)
            raise RunFailed("an outage")
        return move(cluster, round_, base)

    monkeypatch.setattr(EdgeCluster, "apply_base", absent_once)
    sets = ["algorithm.name=ef-lion", "algorithm.rounds=5", "quorum.edges=0.5"]
    toy(sets, targets=OPPOSED).run()
    east, west = (clusters[name] for name in ("east", "west"))
    assert missed and east.state["common"].any()
    assert np.array_equal(east.state["common"], west.state["common"])


def sum_late_means(
    magnitude: float, steps_with_ballot: Sequence[int], method: str = "clip"
) -> float:
    """Return what a fourth device adds to the means of 12 steps, beside three that send 1."""
    algorithm = EFLion(LAYOUT, Settings(steps=12, options={"aggregation": method}))
    edge_round = algorithm.edge_round(algorithm.edge_state(), [10] * 4)
    late = LateBallotWeights(edge_round.late_ballot_rule)

    def add_ballot(device: int, value: float) -> None:
        vector = np.full(LAYOUT.d, value, np.float32)
        ballot = algorithm.scales_codec.encode(vector) + signs.pack(vector).tobytes()
        edge_round.add(device, ballot)
        late.add(device, ballot)

    total = 0.0
    for step in range(1, 13):
        for device in range(3):
            add_ballot(device, 1)
        if step in steps_with_ballot:
            add_ballot(3, magnitude)
        weights = late.close_step(dict.fromkeys(range(4), 10), run_steps=1000).weights
        at = Step(0, "edge", 1, step, np.float32(0.01), ballot_weights=weights)
        total += edge_round.combine(at).mean() - (
            3 / 4 if weights or step in steps_with_ballot else 1
        )
    return total


@pytest.mark.parametrize("steps", [range(1, 13), (3, 6, 9, 12), (12,)])
def test_a_slow_device_has_the_weight_of_any_other(steps: Sequence[int]) -> None:
    assert sum_late_means(2, steps) == pytest.approx(12 * 2 / 4, rel=1e-3)


@pytest.mark.parametrize("steps", [range(1, 13), (3, 6, 9, 12), (1, 2, 12), (12,)])
def test_a_device_gains_no_say_by_delaying_ballots_with_huge_scales(steps: Sequence[int]) -> None:
    assert sum_late_means(1e6, steps) == pytest.approx(12, rel=1e-3)  # 4 times the median, of 4


def test_with_trust_a_rare_ballot_is_clipped_like_any_other() -> None:
    assert sum_late_means(1e6, [12], "trust") == pytest.approx(1, rel=1e-3)
