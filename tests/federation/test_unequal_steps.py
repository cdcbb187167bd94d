"""`local_steps` by device: fast devices take more steps, but their data get no more weight."""

from __future__ import annotations

import numpy as np
import pytest

from hierfl.algorithms.base import LocalSteps
from hierfl.algorithms.hier_fedavg import HierFedAvg
from hierfl.algorithms.hier_sgd import HierSGD
from hierfl.config import load_config
from hierfl.errors import ConfigError
from hierfl.experiments.settings import parse_variant
from hierfl.planning.gradient_times import compute_gradient_waits_s
from hierfl.planning.plan import resolve_config
from tests.federation.exact_gradients import ADAM, IN_TURNS, RIDGE, TARGETS, make_exact_toy, train
from tests.federation.toy import MASKED, toy
from tests.federation.weight_changes import START

UNEQUAL = 'algorithm.options.local_steps={"*": 2, east-2: 14}'
FEDAVG = "algorithm.name=hier-fedavg"
MEAN = np.mean([*TARGETS.values()])


class Proximal(HierFedAvg):
    def adjust_gradient(self, state, gradient, weights, start, at):
        return gradient + 0.1 * (weights - start)


@pytest.mark.some(3)
@pytest.mark.parametrize(
    ("sets", "expected"),
    [
        ([FEDAVG], MEAN),
        (["algorithm.name=ef-fedavg", MASKED], MEAN),
        (["algorithm.name=z-signfedavg", "algorithm.options={noise: uniform, sigma: 12}"], MEAN),
        (["algorithm.name=ef-fedavg"], MEAN),
        ([FEDAVG, "algorithm.momentum=0", "algorithm.weight_decay=0.5"], RIDGE),
        ([f"algorithm.name={__name__}:Proximal"], MEAN),
    ],
)
def test_the_result_is_that_of_least_squares(sets, expected):
    """A plain average of the devices' changes would end at 1.58 instead of 0.83."""
    long_run = ["algorithm.rounds=8", "algorithm.edge_steps=25", "algorithm.schedule=cosine"]
    found = train([*sets, UNEQUAL, *long_run]).strategy.base
    assert found.mean() == pytest.approx(expected, abs=0.05)


@pytest.mark.parametrize(
    "sets",
    [
        [FEDAVG],
        [FEDAVG, *IN_TURNS],
        [FEDAVG, ADAM, "algorithm.weight_decay=0.5"],
        ["algorithm.name=sparseloco", "algorithm.options.fraction=1"],
    ],
)
def test_at_a_low_rate_each_device_moves_the_model_as_with_the_mean_steps(sets):
    """A new momentum shortens 2 steps much more than 14, and must not bias the result either."""
    low = [*sets, "algorithm.lr=0.001"]
    unequal = train([*low, UNEQUAL]).strategy.base - START
    equal = train([*low, "algorithm.options.local_steps=6"]).strategy.base - START
    # The gradients change by about lr * 6 of their size within a ballot.
    assert np.linalg.norm(unequal - equal) < 0.05 * np.linalg.norm(equal)


def test_a_slow_device_takes_no_step_above_the_rate():
    """At 34 times the rate, the slow devices' steps would overshoot, each by a factor of 5.8."""
    sets = [FEDAVG, "algorithm.momentum=0", "algorithm.lr=0.2", "algorithm.rounds=1"]
    steps = 'algorithm.options.local_steps={"*": 100, east-1: 2}'
    found = train([*sets, steps, "algorithm.edge_steps=1"]).strategy.base
    fast = (1 - (1 - 0.2 * 67 / 100) ** 100) * (TARGETS["east-0"] + TARGETS["east-2"] - 2 * START)
    slow = 67 / 2 * (1 - 0.8**2) * (TARGETS["east-1"] - START)
    np.testing.assert_allclose(found, START + (fast + slow) / 3, atol=1e-4)


@pytest.mark.some(1)
@pytest.mark.parametrize("name", ["ef-fedavg", "hier-fedavg", "sparseloco", "z-signfedavg"])
def test_equal_steps_by_pattern_give_the_bits_of_one_number(name):
    bases = []
    for steps in ("3", '{"east-*": 3, "west-*": 3}'):
        federation = toy([f"algorithm.name={name}", f"algorithm.options.local_steps={steps}"])
        federation.run()
        bases.append(federation.strategy.base.tobytes())
    assert bases[0] == bases[1]


def test_names_win_over_patterns_and_others_have_the_default():
    variant = 'hier-fedavg{local_steps={"east-*": 2, east-1: 9},edge_steps=1,rounds=1}'
    federation = toy([*parse_variant(variant), 'speeds={"*": 1s, east-0: 10s}'])
    federation.run()
    assert [trainer.calls for trainer in federation.trainers.values()] == [2, 9, 2, 5, 5, 5]
    waits_s = compute_gradient_waits_s(federation.config)
    ballot_s = [federation.plan.algorithm.local_steps * wait_s for wait_s in waits_s.values()]
    assert ballot_s == pytest.approx([20, 9, 2, 5, 5, 5])


def test_a_checkpoint_has_what_a_returning_device_needs():
    sets = [FEDAVG, UNEQUAL, *IN_TURNS]
    trained = train(sets).devices["east-1"]
    restored = make_exact_toy(sets).devices["east-1"]
    restored.import_state(trained.export_state())
    ballots = [device._compute_ballot(1).ballot for device in (trained, restored)]
    assert ballots[0] == ballots[1]


class GradientSum(HierSGD, LocalSteps):
    option_defaults = {"local_steps": 5}  # noqa: RUF012

    def local_step(self, state, weights, gradient, at):
        state["momentum"] += gradient


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("hier-fedavg", "{local_steps: {eats-0: 3}}", "local_steps.eats-0"),
        ("hier-fedavg", "{local_steps: {east-0: 0}}", "local_steps.east-0"),
        ("hier-fedavg", "{local_steps: {east-0: 10001}}", "from 1 to 10000"),
        ("hier-fedavg", '{local_steps: {"e*": 3, "*0": 4}}', "both match east-0"),
        ("hier-fedavg", "{local_optimizer: {east-0: 3}}", "local_optimizer"),
        ("ef-lion", "{local_steps: {east-0: 3}}", "no such option"),
        (f"{__name__}:GradientSum", "{local_steps: {east-0: 3}}", "cannot give unequal"),
    ],
)
def test_wrong_patterns_are_refused(name, options, message):
    with pytest.raises(ConfigError, match=message):
        resolve_config(
            load_config(None, [f"algorithm.name={name}", f"algorithm.options={options}"])
        )
