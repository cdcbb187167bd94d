"""Weight decay, warm-up, and learning rates for groups of parameters, with every algorithm."""

from __future__ import annotations

import numpy as np
import pytest

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import LocalSteps
from hierfl.algorithms.rates import resolve_rate_factors
from hierfl.errors import ConfigError
from hierfl.numerics.layout import Layout
from hierfl.protocol.vectors import hash_model
from tests.federation.toy import REGION, toy
from tests.federation.weight_changes import BIAS, MATRIX, RATES, START, moved, trained


@pytest.mark.some(1)
@pytest.mark.parametrize("name", BUILT_IN_ALGORITHMS)
def test_all_nodes_hold_the_same_bits(name: str) -> None:
    recipe = [RATES, "algorithm.weight_decay=0.1", "algorithm.warmup=1"]
    federation = trained(f"algorithm.name={name}", *recipe)
    final = hash_model(federation.strategy.base)
    assert {device.replica.hash for device in federation.devices.values()} == {final}


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "name", sorted(BUILT_IN_ALGORITHMS.keys() - {"tally-corrected"})
)  # it needs two steps
def test_a_parameter_moves_as_many_times_as_far(name: str) -> None:
    sets = [f"algorithm.name={name}"]
    if issubclass(BUILT_IN_ALGORITHMS[name], LocalSteps):
        sets.append("algorithm.options.local_steps=1")
    plain, faster = moved(*sets), moved(*sets, "algorithm.lr_factors={matrix: 3}")
    assert plain[MATRIX].any()
    plain[MATRIX] *= 3
    np.testing.assert_allclose(faster, plain, atol=1e-6)


def test_devices_follow_within_a_round() -> None:
    """The base is where all of the steps lead, so the last step is the only difference."""
    sets = ["algorithm.rounds=1", "edges=[{name: e, devices: 1}]", "downlink.codec=float32", RATES]
    federation = toy([*sets, "algorithm.lr=0.01", "algorithm.schedule=constant"])
    (device,) = federation.devices.values()
    federation.grid.send_and_receive(federation.strategy.rounds.open_round(np.float32(0.01)))
    steps = (device.replica._model.weights - START) / np.float32(0.01)
    assert {*np.round(np.abs(steps[BIAS]))} <= {3, 9}
    assert {*np.round(np.abs(steps[MATRIX]))} <= {1, 3}


def decay_of(*sets: str) -> np.ndarray:
    sets = (*sets, "algorithm.edge_steps=4", "algorithm.name=hier-signsgd", RATES)
    decay: np.ndarray = moved(*sets, "algorithm.weight_decay=0.5") - moved(*sets)
    return decay


@pytest.mark.medium
def test_weight_decay_counts_each_step_once() -> None:
    expected = ((1 - 0.01 * 0.5) ** 4 - 1) * START
    expected[BIAS] = ((1 - 0.03 * 0.5) ** 4 - 1) * START[BIAS]
    np.testing.assert_allclose(decay_of(), expected, atol=1e-6)
    region = REGION.replace("rounds: 2", "rounds: 1, uplink: {codec: float32}")
    np.testing.assert_allclose(decay_of(region), expected, atol=1e-6)


def test_patterns_mean_parameters() -> None:
    layout = Layout(("body.weight", "head.weight", "head.bias"), ((2,), (2,), (1,)))
    ten = np.float32(10)
    found = resolve_rate_factors({"head.*": 10, "body.*": 1}, layout)
    assert found == ((slice(2, 4), ten), (slice(4, 5), ten))
    with pytest.raises(ConfigError, match=r"no parameter is called 'haed\.\*'") as caught:
        resolve_rate_factors({"haed.*": 10}, layout)
    assert "head.bias" in str(caught.value.hint)
    with pytest.raises(ConfigError, match=r"head\.bias is matched by both"):
        resolve_rate_factors({"head.*": 10, "*.bias": 2}, layout)


@pytest.mark.parametrize(
    ("key", "words"),
    [
        ("algorithm.warmup=500", "a number of rounds, not of steps"),
        ("privacy={epsilon: 1, delta: 0.1}", "privacy.clip takes its place"),
    ],
)
def test_mistaken_recipe_settings_are_refused(key: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        toy(["algorithm.clip=1", key])
