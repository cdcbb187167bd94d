"""Local steps give the weights of plain PyTorch: with weight decay, sampling and missing labels."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hierfl.algorithms.base import Abstention, Settings, Step
from hierfl.algorithms.ef_fedavg import EFFedAvg
from hierfl.algorithms.hier_fedavg import HierFedAvg
from hierfl.errors import HierflError
from tests.federation.exact_gradients import (
    ADAM,
    IN_TURNS,
    LR,
    RIDGE,
    TARGETS,
    TURNS,
    make_exact_toy,
    train,
)
from tests.federation.toy import LAYOUT, MASKED
from tests.federation.weight_changes import BIAS, MATRIX, RATES, START

FEDAVG = ["algorithm.name=hier-fedavg", "algorithm.options.local_steps=5"]
DENSE_SPARSELOCO = ["algorithm.name=sparseloco", "algorithm.options={local_steps: 5, fraction: 1}"]


def make_sgd(groups, decay=0.0):
    for group in groups:  # PyTorch sums the gradients that hierfl averages
        group["lr"] *= 1 - 0.9
    return torch.optim.SGD(groups, momentum=0.9, weight_decay=decay)


def make_adamw(groups, decay=0.0):
    return torch.optim.AdamW(groups, betas=(0.9, 0.99), weight_decay=decay)


def train_in_pytorch(
    make_optimizer, rounds=(TARGETS,) * 3, steps=5, bias_factor=1, is_unlabelled=lambda call: False
):
    """Return FedAvg's weights; a device keeps its optimizer only from one round to the next."""
    shared = torch.from_numpy(START.copy())
    weights = {name: shared.clone() for name in TARGETS}
    calls = dict.fromkeys(TARGETS, 0)
    optimizers = {}
    for names in rounds:
        optimizers = {name: optimizers[name] for name in names if name in optimizers}
        for name in names - optimizers.keys():
            matrix = {"params": [weights[name][MATRIX]], "lr": LR}
            bias = {"params": [weights[name][BIAS]], "lr": LR * bias_factor}
            optimizers[name] = make_optimizer([matrix, bias])
        for _ in range(2):
            for name in names:
                weights[name].copy_(shared)
                for _ in range(steps):
                    calls[name] += 1
                    for group in optimizers[name].param_groups:
                        (part,) = group["params"]
                        part.grad = (part - TARGETS[name]) * (not is_unlabelled(calls[name]))
                    optimizers[name].step()
            shared = torch.stack([weights[name] for name in names]).mean(0)
    return shared.numpy()


@pytest.mark.parametrize(
    ("sets", "make_optimizer", "steps"),
    [
        (FEDAVG, make_sgd, 5),
        ([*FEDAVG, ADAM], make_adamw, 5),
        ([*FEDAVG, ADAM, "algorithm.options.local_steps=1"], make_adamw, 1),
        (["algorithm.name=hier-sgd"], make_sgd, 1),
    ],
)
def test_each_step_decays_the_weights(sets, make_optimizer, steps):
    found = train([*sets, RATES, "algorithm.weight_decay=0.5"]).strategy.base
    expected = train_in_pytorch(lambda g: make_optimizer(g, 0.5), steps=steps, bias_factor=3)
    np.testing.assert_allclose(found, expected, atol=1e-5)


class OwnSteps(HierFedAvg):
    def accumulate_local_step(self, state, gradient, at):
        step = at.lr * gradient / (np.abs(gradient) + np.float32(1e-8))
        state["moved"] += step
        return step


def test_the_decay_stays_out_of_a_users_optimizer():
    found = train([f"algorithm.name={__name__}:OwnSteps", "algorithm.weight_decay=0.5"])
    expected = train_in_pytorch(lambda g: torch.optim.AdamW(g, betas=(0.0, 0.0), weight_decay=0.5))
    np.testing.assert_allclose(found.strategy.base, expected, atol=1e-5)


@pytest.mark.some(3)
@pytest.mark.parametrize(
    ("sets", "expected"),
    [
        (["algorithm.name=ef-fedavg"], RIDGE),
        (["algorithm.name=z-signfedavg", "algorithm.options={noise: uniform, sigma: 10}"], RIDGE),
        (["algorithm.name=ef-fedavg", MASKED], RIDGE),
        (["algorithm.name=ef-signsgd"], RIDGE),
        (["algorithm.name=hier-qsgd", "uplink.codec=qsgd"], RIDGE),
        # Adam's steps are signs here, whose mean is 1/3 between -0.5 and 1; so 0.5 w = 1/3.
        (["algorithm.name=ef-fedavg", ADAM], 2 / 3),
        (["algorithm.name=ef-fedavg", ADAM, MASKED], 2 / 3),
        (DENSE_SPARSELOCO, 2 / 3),
    ],
)
def test_compressed_ballots_have_the_decay(sets, expected):
    long_run = ["algorithm.rounds=8", "algorithm.edge_steps=30", "algorithm.schedule=cosine"]
    found = train([*sets, *long_run, "algorithm.weight_decay=0.5"]).strategy.base
    assert found.mean() == pytest.approx(expected, abs=LR)


def test_a_device_that_has_missed_a_round_has_a_new_adam():
    found = train([*FEDAVG, ADAM, *IN_TURNS]).strategy.base
    np.testing.assert_allclose(found, train_in_pytorch(make_adamw, TURNS), atol=1e-5)


def test_a_returning_device_steps_along_the_weighted_mean_of_its_new_gradients():
    weights = START.astype(np.float64)
    gradients = []
    for number, (name,) in enumerate(TURNS):
        is_first_momentum = number < 2  # the first device begins the run, and stays for a round
        if not is_first_momentum:
            gradients = []
        for _ in range(2 * 5):
            gradients.insert(0, weights - TARGETS[name])
            shares = 0.1 * 0.9 ** np.arange(len(gradients))
            weights = weights - LR * shares @ gradients / (1 if is_first_momentum else shares.sum())
    np.testing.assert_allclose(train([*FEDAVG, *IN_TURNS]).strategy.base, weights, atol=1e-5)


@pytest.mark.parametrize("algorithm_type", [HierFedAvg, EFFedAvg])
@pytest.mark.parametrize("momentum", [0, 0.9, 0.99])
def test_steps_after_a_restart_are_as_long_as_those_of_plain_sgd(algorithm_type, momentum):
    algorithm = algorithm_type(LAYOUT, Settings(momentum=momentum))
    state = algorithm.device_state()
    state["momentum"][:] = 7
    algorithm.restart_optimizer(state)
    weights = np.zeros(LAYOUT.d, np.float32)
    at = Step(0, "east-0", 5, 1, np.float32(0.1))
    for _ in range(5):
        algorithm.local_step(state, weights, np.ones_like(weights), at)
    np.testing.assert_allclose(weights, -0.5, rtol=1e-4)


class SilentInRound2(HierFedAvg):
    def ballot(self, state, gradient, at):
        ballot = super().ballot(state, gradient, at)
        if at.device and at.round == 2:
            raise Abstention
        return ballot


def test_a_device_keeps_its_optimizer_while_its_algorithm_abstains():
    devices = train([f"algorithm.name={__name__}:SilentInRound2", ADAM]).devices
    assert devices["east-1"].replica.state["steps"] == 3 * 2 * 5


def test_the_momentum_of_a_returning_device_of_sgd_begins_as_its_gradient():
    weights = START.copy()
    momenta = {"east-0": 0}  # only the run's first momentum begins at 0
    for (name,) in TURNS:
        momentum = momenta.get(name, weights - TARGETS[name])
        for _ in range(2):
            momentum = 0.9 * momentum + 0.1 * (weights - TARGETS[name])
            weights = weights - LR * momentum
        momenta = {name: momentum}
    found = train(["algorithm.name=hier-sgd", *IN_TURNS]).strategy.base
    np.testing.assert_allclose(found, weights, atol=1e-5)


@pytest.mark.parametrize("sets", [["algorithm.name=ef-fedavg", ADAM], DENSE_SPARSELOCO])
def test_adam_counts_only_the_steps_since_a_device_has_returned(sets):
    devices = train([*sets, *IN_TURNS]).devices
    assert devices["east-0"].replica.state["steps"] == 2 * 5


@pytest.mark.parametrize(("sets", "steps"), [(FEDAVG, 5), (["algorithm.name=hier-sgd"], 1)])
def test_a_batch_without_labels_is_a_step_with_the_gradient_0(sets, steps):
    def is_unlabelled(call):
        return call % 3 == 2

    federation = train(sets, is_unlabelled=is_unlabelled)
    expected = train_in_pytorch(make_sgd, steps=steps, is_unlabelled=is_unlabelled)
    np.testing.assert_allclose(federation.strategy.base, expected, atol=1e-5)
    assert [result.loss for result in federation.results] == [7.0] * 3


@pytest.mark.parametrize("sets", [["algorithm.name=ef-muon", "uplink.codec=null"], [MASKED]])
def test_votes_go_on_if_no_device_has_a_label_in_a_step(sets):
    sets = ["uplink.codec=null", *sets]
    _, faults = make_exact_toy(sets, lambda call: call in (1, 4)).run()
    assert not faults.abstained


def test_a_run_without_any_label_fails(caplog):
    with pytest.raises(HierflError, match="no device of east could vote"):
        train([*FEDAVG, "algorithm.options.local_steps=50"], is_unlabelled=lambda call: True)
    assert "check its labels" in caplog.text
