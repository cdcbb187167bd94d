"""What an algorithm of one's own can do: options, local steps, abstentions and quantities."""

from __future__ import annotations

import numpy as np
import pytest

from hierfl.errors import ConfigError, HierflError, PayloadError, RunFailed
from hierfl.numerics.rng import make_keyed_generator
from hierfl.protocol.quantities import decode_quantities
from tests.federation.toy import LAYOUT, ToyModel, toy

OWN = "algorithm.name=tests.federation.own_algorithms:"
ONE_EDGE = ["edges=[{name: e, devices: [a, b, c]}]", "algorithm.rounds=1"]
PLAIN = ["algorithm.momentum=0", "algorithm.lr=0.125", "downlink.codec=float32"]


def run(*sets, **options):
    federation = toy(sets, **options)
    federation.faults = federation.run()[1]
    return federation


def train_fedprox_by_hand(devices, mu, local_steps):
    weights = ToyModel(LAYOUT).weights.astype(float)
    for step in range(1, 5):
        results = []
        for name in devices:
            rng = make_keyed_generator(1, name, 1, step, "minibatch")
            local = weights
            for _ in range(local_steps):
                gradient = local - 0.5 + rng.standard_normal(LAYOUT.d, np.float32)
                local = local - 0.125 * (gradient + mu * (local - weights))
            results.append(local)
        weights = np.mean(results, axis=0)
    return weights


@pytest.mark.parametrize("local_steps", [1, 3])
def test_fedprox_is_the_plain_loop(local_steps):
    options = f"algorithm.options={{mu: 2, local_steps: {local_steps}}}"
    federation = run(OWN + "FedProx", options, *ONE_EDGE, *PLAIN)
    expected = train_fedprox_by_hand("abc", 2, local_steps)
    np.testing.assert_allclose(federation.strategy.base, expected, atol=1e-5)


@pytest.mark.parametrize(
    ("option", "message"), [("muu=1", "did you mean mu"), ("mu=high", "should be a number")]
)
def test_declared_options_are_checked(option, message):
    with pytest.raises(ConfigError, match=message):
        toy([OWN + "FedProx", f"algorithm.options.{option}"])


def test_an_abstention_is_left_out_and_is_no_fault(caplog):
    federation = run(OWN + "Reticent", "algorithm.options.voters=2", *ONE_EDGE, *PLAIN)
    expected = train_fedprox_by_hand("ab", 0.01, 5)
    np.testing.assert_allclose(federation.strategy.base, expected, atol=1e-5)
    assert (federation.results[0].voters, federation.results[0].absent) == ({"e": 2}, [])
    assert not federation.faults.abstained
    assert "abstains" not in caplog.text


def test_a_whole_cluster_cannot_abstain():
    with pytest.raises(RunFailed, match="no device of e could vote"):
        run(OWN + "Reticent", "algorithm.options.voters=0", *ONE_EDGE)


@pytest.mark.parametrize("west", ["devices: 1", "edges: [{name: below, devices: 1}]"])
def test_quantities_are_means_over_devices_and_edges(west):
    edges = f"edges=[{{name: east, devices: 3}}, {{name: west, {west}}}]"
    federation = run(OWN + "Measuring", edges, "algorithm.rounds=1", *PLAIN)
    largest = abs(federation.strategy.base - ToyModel(LAYOUT).weights).max()
    expected = {"position": 0.75, "broken": None, "is_east": 0.75, "step": 4, "largest": largest}
    assert federation.results[0].quantities == pytest.approx(expected, abs=1e-6)


def test_quantities_must_be_numbers():
    with pytest.raises(HierflError, match="measure_edge returned"):
        run(OWN + "Wordy")


def test_devices_with_privacy_send_no_quantities():
    with pytest.raises(ConfigError, match=r"measure_device, .* privacy"):
        toy([OWN + "Measuring", "privacy.kind=secure-sum"])


@pytest.mark.parametrize("text", ["[", "[]", '{"a": "b"}', '{"a": NaN}', '{"a b": 1.0}'])
def test_malformed_quantities_of_a_child_are_refused(text):
    with pytest.raises(PayloadError):
        decode_quantities(text)
