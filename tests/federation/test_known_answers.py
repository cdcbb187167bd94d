"""Training ends at the least-squares fit of all samples, and a majority vote at the median.

Each tolerance is the distance that a weight can overshoot at the run's first rate. With the wrong
weights of devices, a fit is at least 0.2 away, which `test_the_tolerances_*` shows.
"""

from __future__ import annotations

import numpy as np
import pytest

from tests.federation.least_squares import (
    DEVICES,
    LATE,
    MATRIX,
    ONE_EDGE,
    REGION,
    TWO_EDGES,
    fit_exactly,
    make_matrix_samples,
    train,
)
from tests.support.suite.expected_warnings import allow_warnings

LARGEST_GRADIENT = 2 * max(
    np.abs(fit_exactly([name]) - fit_exactly(DEVICES)).max() for name in DEVICES
)
"""Of one device at the answer: the mean squared error has the curvature 2."""

LION_LAG_STEPS = 10
"""Lion's direction has 0.9 of its momentum, so it turns about ten steps after its gradient."""

RATES = {
    "ef-muon": 0.01,
    "ef-lion": 0.01,
    "hier-sgd": 0.02,
    "ef-signsgd": 0.02,
    "hier-qsgd": 0.02,
    "hier-fedavg": 0.01,
    "ef-fedavg": 0.005,
}
LOCAL_STEPS = 2
WITH_LION_STEPS = ("ef-muon", "ef-lion")
SUMMED = (*WITH_LION_STEPS, "ef-signsgd", "ef-fedavg")
WITH_LOCAL_STEPS = ("hier-fedavg", "ef-fedavg")


def compute_tolerance(name):
    if name in WITH_LION_STEPS:
        return LION_LAG_STEPS * RATES[name]
    # The outer momentum of 0.5 doubles a step of ef-fedavg.
    steps = {"hier-fedavg": LOCAL_STEPS, "ef-fedavg": 2 * LOCAL_STEPS}.get(name, 1)
    return steps * RATES[name] * LARGEST_GRADIENT


def list_settings(name):
    rounds = 40 if name in WITH_LION_STEPS else 20
    sets = [f"algorithm.name={name}", f"algorithm.lr={RATES[name]}", f"algorithm.rounds={rounds}"]
    sets.append("algorithm.edge_steps=15")
    if name in WITH_LOCAL_STEPS:
        sets.append(f"algorithm.options.local_steps={LOCAL_STEPS}")
    return sets


def check_fit(folder, name, devices, *sets, expected=None):
    result, slopes = train(folder, *list_settings(name), *sets)
    expected = fit_exactly(devices) if expected is None else expected
    np.testing.assert_allclose(slopes, expected, rtol=0, atol=compute_tolerance(name))
    assert not result.warnings


def test_the_tolerances_tell_the_right_weights_from_the_wrong_ones():
    def fit_weighted(weights):
        fits = [fit_exactly([name]) for name in weights]
        return np.average(fits, axis=0, weights=[*weights.values()])

    samples = {name: DEVICES[name][0] for name in "abcd"}
    counted_once = fit_weighted(samples | {"d": samples["d"] / 3})
    equal_devices = fit_weighted(dict.fromkeys(DEVICES, 1))
    widest = max(map(compute_tolerance, RATES))
    assert np.abs(counted_once - fit_exactly("abcd")).max() > 2 * widest
    assert np.abs(equal_devices - fit_exactly(DEVICES)).max() > 2 * widest
    np.testing.assert_allclose(fit_weighted(samples), fit_exactly("abcd"))


@pytest.mark.some(1)
@pytest.mark.parametrize("name", RATES)
def test_devices_that_differ_in_data_and_size(tmp_path, name):
    check_fit(tmp_path, name, "abcd", ONE_EDGE)


@pytest.mark.some(2)
@pytest.mark.parametrize("name", [name for name in RATES if name not in WITH_LOCAL_STEPS])
def test_late_ballots_at_one_of_two_edges(tmp_path, name):
    check_fit(tmp_path, name, DEVICES, TWO_EDGES, *LATE)


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("name", "setting"),
    [
        ("ef-muon", "algorithm.round_time=20s"),
        ("hier-sgd", "algorithm.schedule=constant"),
        ("ef-muon", "algorithm.schedule=constant"),
        ("ef-muon", "speeds.d=6.9s"),
        ("ef-lion", "speeds.d=6.9s"),
        ("hier-sgd", "speeds.d=6.9s"),
    ],
)
def test_late_ballots_whatever_the_rate_and_the_steps(tmp_path, name, setting):
    check_fit(tmp_path, name, "abcd", ONE_EDGE, *LATE, setting)


@pytest.mark.medium
def test_late_ballots_in_a_run_that_ends_long_before_its_last_round(tmp_path):
    sets = ["algorithm.rounds=1000", "evaluate={every: 20, metric: loss, stop_at: 1000}"]
    check_fit(tmp_path, "hier-sgd", "abcd", ONE_EDGE, *LATE, *sets)


def leave_one_out(round, **_):
    return [name for name in "abcd" if name != "abcd"[round % 4]]


@pytest.mark.some(1)
@pytest.mark.parametrize("name", RATES)
def test_sampled_devices_share_their_round_by_their_samples(tmp_path, name):
    """As in FedAvg, a round's shares are those among its participants."""
    fits = [fit_exactly(leave_one_out(round_)) for round_ in range(4)]
    sets = [f"algorithm.selection={__name__}:leave_one_out", "algorithm.rounds=100"]
    sets.append(f"algorithm.edge_steps={6 if name in WITH_LION_STEPS else 3}")
    check_fit(tmp_path, name, "abcd", ONE_EDGE, *sets, expected=np.mean(fits, axis=0))


@pytest.mark.some(1)
@pytest.mark.parametrize("name", WITH_LOCAL_STEPS)
def test_unequal_local_steps(tmp_path, name):
    steps = "algorithm.options.local_steps={'*': 1, d: 5}"
    check_fit(tmp_path, name, "abcd", ONE_EDGE, steps)


@pytest.mark.some(1)
@pytest.mark.parametrize("name", [name for name in RATES if name != "ef-muon"])
def test_regions(tmp_path, name):
    """`ef-muon` has this costly test below, with a matrix."""
    check_fit(tmp_path, name, DEVICES, REGION)


@pytest.mark.some(1)
@pytest.mark.parametrize("name", SUMMED)
def test_secure_sums(tmp_path, name):
    check_fit(tmp_path, name, DEVICES, TWO_EDGES, "privacy.kind=secure-sum")


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("devices", "sets"),
    [
        ("abcd", [ONE_EDGE]),
        (DEVICES, [TWO_EDGES, *LATE]),
        (DEVICES, [REGION]),
        (DEVICES, [TWO_EDGES, "privacy.kind=secure-sum"]),
    ],
    ids=["one edge", "late ballots", "regions", "secure sums"],
)
def test_orthogonalized_steps_end_at_the_fit_of_a_matrix(tmp_path, devices, sets):
    expected = fit_exactly(devices, make_matrix_samples)
    check_fit(tmp_path, "ef-muon", devices, *MATRIX, *sets, expected=expected)


def test_a_majority_vote_finds_the_median_of_the_devices_fits(tmp_path):
    rate = 0.02
    sets = ["algorithm.name=hier-signsgd", f"algorithm.lr={rate}", "algorithm.momentum=0"]
    sets += ["algorithm.rounds=15", "algorithm.edge_steps=15"]
    _, slopes = train(tmp_path, *sets, "edges=[{name: east, devices: [a, b, c, d, e]}]")
    median = np.median([fit_exactly([name]) for name in "abcde"], axis=0)
    np.testing.assert_allclose(slopes, median, rtol=0, atol=rate)
    assert np.abs(median - fit_exactly("abcde")).max() > 10 * rate


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "algorithm",
    [
        "{name: hier-signsgd}",
        "{name: distributed-lion-mean}",
        "{name: hier-fedavg}",
        "{name: ef-fedavg}",
        "{name: ef-muon, options: {aggregation: trust}}",
    ],
)
@allow_warnings("little say")
def test_an_algorithm_that_counts_a_late_ballot_once_says_so(tmp_path, algorithm):
    sets = [f"algorithm={algorithm}", "algorithm.rounds=2", "speeds.d=1.9s"]
    result, _ = train(tmp_path, ONE_EDGE, *LATE, *sets)
    (warning,) = (line for line in result.warnings if "little say" in line)
    assert warning.startswith("d, with 33% of the data, had little say")
    assert "counts a late ballot only once" in warning
