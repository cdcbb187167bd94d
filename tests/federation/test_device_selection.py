"""A function of one's own that selects the devices of a round."""

from __future__ import annotations

import numpy as np
import pytest

from hierfl.errors import ConfigError, RunFailed
from hierfl.numerics.rng import make_keyed_generator
from tests.federation.own_selections import (
    seen,
)
from tests.federation.toy import LAYOUT, ToyModel, toy

SELECT = "algorithm.selection=tests.federation.own_selections:"
ONE_EDGE = "edges=[{name: e, devices: [a, b, c]}]"


def run(*sets, **options):
    seen.clear()
    federation = toy(sets, **options)
    federation.run()
    return federation


def test_selection_by_loss_is_the_plain_loop():
    targets = {"a": 0, "b": 4, "c": -2}
    sgd = ["algorithm.name=hier-sgd", "algorithm.momentum=0", "algorithm.lr=0.125"]
    sgd += ["algorithm.schedule=constant", "algorithm.rounds=8", "algorithm.participation=0.3"]
    federation = run(SELECT + "highest_loss", ONE_EDGE, *sgd, targets=targets)
    weights = ToyModel(LAYOUT).weights
    losses = dict.fromkeys(targets, np.inf)
    for round_ in range(1, 9):
        name = max(losses, key=losses.get)
        losses[name] = 0
        for step in range(1, 5):
            rng = make_keyed_generator(1, name, round_, step, "minibatch")
            gradient = weights - targets[name] + rng.standard_normal(LAYOUT.d, np.float32)
            losses[name] += np.mean(gradient**2) / 4
            weights = weights - 0.125 * gradient
        if round_ == 7:
            assert {device.name: device.loss for device in seen[7]} == pytest.approx(losses, 1e-5)
    np.testing.assert_allclose(federation.strategy.base, weights, atol=1e-5)


def test_the_function_sees_samples_speeds_and_links():
    sets = ["speeds={b: 40ms}", "links.nodes.b={up: 250kbit, delay: 20ms}", "report_loss=false"]
    run(SELECT + "highest_loss", ONE_EDGE, "algorithm.participation=0.5", *sets, examples={"c": 7})
    assert [device.examples for device in seen[0]] == [None] * 3
    a, b, c = seen[1]
    assert (a.examples, a.last_round, a.loss, c.examples, c.last_round) == (10, 1, None, 7, 0)
    assert (b.gradient_s, b.up, b.down, b.delay_s) == (0.04, 250_000, None, 0.02)


@pytest.mark.medium
@pytest.mark.parametrize("feature", ["algorithm.name=dc-hier-signsgd", "overlap.rounds=1"])
def test_a_function_that_draws_the_share_gives_the_bits_of_the_built_in_one(feature, monkeypatch):
    """Gradients of 0 get signs by the devices' ranks among the selected ones."""
    compute = "tests.federation.toy.ToyTrainer.compute_gradient"
    monkeypatch.setattr(compute, lambda trainer, generator: 1.0)
    sets = [feature, "algorithm.participation=0.6", "edges.0.devices=5"]
    own = run(*sets, SELECT + "draw_share")
    assert own.strategy.base.tobytes() == run(*sets).strategy.base.tobytes()


@pytest.mark.parametrize("function", ["nobody", "stranger", "twice", "all"])
def test_an_invalid_choice_is_named(function):
    with pytest.raises(RunFailed, match=f"algorithm.selection: .*choose_{function} returned"):
        run(f"{SELECT}choose_{function}", ONE_EDGE, "algorithm.participation=0.6")


@pytest.mark.parametrize(
    "other",
    ["privacy.kind=secure-sum", f"algorithm.selection={__name__}:missing"],
)
def test_what_cannot_work_is_refused_by_name(other):
    with pytest.raises(ConfigError, match=r"algorithm\.selection"):
        toy([SELECT + "highest_loss", other])
