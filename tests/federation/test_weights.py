"""Each sample has the same weight, unless strangers can join and claim any number of them."""

from __future__ import annotations

import numpy as np
import pytest

from hierfl.protocol.sample_weights import MAX_MEDIAN_MULTIPLE
from tests.federation.byzantine_device import changed, of_acks, other_device
from tests.federation.toy import Toy, toy

HALF = {"east-0": 100, "east-1": 100, "east-2": 100, "west-0": 100, "west-1": 100, "west-2": 100}
ALGORITHMS = ["hier-signsgd", "dc-hier-signsgd", "hier-fedavg", "ef-muon", "hier-sgd", "ef-fedavg"]
OPEN_EDGES = "edges=[{name: east, devices: 3, least: 2}, {name: west, devices: 3}]"


def federation(algorithm: str, held: dict[str, int], *sets: str) -> Toy:
    targets = {name: 5.0 if name == "east-1" else -5.0 for name in held}
    overrides = [f"algorithm.name={algorithm}", "algorithm.lr=0.01", *sets]
    return toy(overrides, targets=targets, examples=held)


@pytest.mark.parametrize(
    "edges",
    [
        "[{name: e, devices: [old, a, b]}]",
        "[{name: e, devices: [old]}, {name: f, devices: [a]}, {name: g, devices: [b]}]",
        "[{name: r, edges: [{name: e, devices: [old]}, {name: f, devices: [a]}], uplink: "
        "{codec: float32}}, {name: g, devices: [b]}]",
    ],
)
@pytest.mark.parametrize(("limit", "counted"), [("null", 50_000), ("unlimited", 50_000), (30, 30)])
def test_fedavg_finds_the_mean_of_all_samples(edges: str, limit: str | int, counted: int) -> None:
    sets = [
        f"edges={edges}",
        f"data.max_examples={limit}",
        "algorithm={name: hier-fedavg, lr: 1, momentum: 0, schedule: constant, edge_steps: 1, "
        "rounds: 1, options: {local_steps: 1}}",
        "downlink.codec=float32",
    ]
    targets = {"old": 0.0, "a": 100.0, "b": 100.0}
    run = toy(sets, targets=targets, examples={"old": 50_000, "a": 5, "b": 5})
    run.run()
    # A step with the rate 1 leads each device to its target, plus standard normal noise.
    weights = run.strategy.base
    expected = np.average([*targets.values()], weights=[counted, 5, 5])
    assert weights.mean() == pytest.approx(expected, abs=5 / np.sqrt(weights.size))


@pytest.mark.medium
def test_masked_ballots_carry_the_weight_of_a_large_device() -> None:
    """Its ballots are 12 times the cluster's mean, and have 21 levels."""
    keys = ["edges=[{name: e, devices: 12}]", "privacy.kind=secure-sum", "downlink.codec=float32"]
    keys.append("algorithm={name: ef-muon, lr: 0.1, rounds: 12, edge_steps: 8}")
    small = [f"e-{i}" for i in range(1, 12)]
    targets = {"e-0": 1.0, **dict.fromkeys(small, 3.0)}
    run = toy(keys, targets=targets, examples={"e-0": 50_000, **dict.fromkeys(small, 5)})
    run.run()
    assert run.strategy.base.mean() == pytest.approx(1, abs=0.1)  # one step at the first rate


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_an_inflated_sample_count_is_capped_at_a_multiple_of_the_others(algorithm: str) -> None:
    thief = federation(algorithm, HALF, OPEN_EDGES)
    other_device(thief, of_acks(lambda round_, said: changed(said, examples=2**31)))
    thief.run()
    believed = federation(algorithm, {**HALF, "east-1": MAX_MEDIAN_MULTIPLE * 100}, OPEN_EDGES)
    believed.run()
    honest = federation(algorithm, HALF, OPEN_EDGES)
    honest.run()
    if algorithm != "ef-muon":  # there a device weighs what it sends itself
        np.testing.assert_array_equal(thief.strategy.base, believed.strategy.base)
    if algorithm in ("hier-fedavg", "hier-sgd"):
        assert not np.array_equal(thief.strategy.base, honest.strategy.base)


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_with_equal_weights_it_does_not_matter_what_anyone_holds(algorithm: str) -> None:
    uneven = {name: 1 + 700 * i for i, name in enumerate(HALF)}
    even_run, uneven_run = (federation(algorithm, held, "weights=equal") for held in (HALF, uneven))
    even_run.run()
    uneven_run.run()
    np.testing.assert_array_equal(even_run.strategy.base, uneven_run.strategy.base)


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_max_examples_is_what_a_device_counts_at_most(algorithm: str) -> None:
    uneven = {name: 50 + 500 * (i % 3) for i, name in enumerate(HALF)}
    cut = {name: min(held, 200) for name, held in uneven.items()}
    capped_run = federation(algorithm, uneven, "data.max_examples=200")
    cut_run = federation(algorithm, cut, "data.max_examples=1000")
    capped_run.run()
    cut_run.run()
    np.testing.assert_array_equal(capped_run.strategy.base, cut_run.strategy.base)


def test_devices_that_rest_do_not_lower_the_weight_of_other_clusters(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """One of one device takes part, and two of ten: both clusters count as they are."""
    edges = "edges=[{name: one, devices: 1}, {name: ten, devices: 10, least: 9}]"
    toy([edges, "algorithm.participation=0.2"]).run()
    assert "of them count" not in caplog.text
