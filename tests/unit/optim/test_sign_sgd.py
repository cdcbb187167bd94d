"""`SignSGD` on a real link, against a loop in plain PyTorch."""

from __future__ import annotations

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from hierfl.optim import SignSGD
from hierfl.optim.mean_vote import vote_with_all_optimizers
from tests.support.nodes.voting_nodes import (
    compute_loss,
    flatten_weights,
    make_net,
    open_cluster,
    run_steps,
    train_together,
)


def imitate_majority(steps, lr, momentum, weight_decay):
    net = make_net()
    momenta = dict.fromkeys(steps, 0.0)
    results = {}
    for step in range(max(steps.values())):
        voters = [name for name in steps if step < steps[name]]
        for name in voters:
            gradients = torch.autograd.grad(compute_loss(net, name, step), net.parameters())
            gradient = nn.utils.parameters_to_vector(gradients)
            momenta[name] = momentum * momenta[name] + (1 - momentum) * gradient
        majority = sum(momenta[name].sign() for name in voters).sign()
        rate = lr * len(voters) / len(steps)
        weights = flatten_weights(net) * (1 - rate * weight_decay) - rate * majority
        nn.utils.vector_to_parameters(weights, net.parameters())
        results |= dict.fromkeys(voters, weights)
    return results


@pytest.mark.parametrize("settings", [(0.01, 0.9, 0.0), (0.02, 0.0, 0.0), (0.01, 0.5, 0.3)])
def test_it_equals_a_plain_loop_exactly(settings):
    steps = {"a": 12, "b": 4, "c": 9, "d": 4, "e": 9}  # always an odd number, which has no ties

    def train(name):
        net = make_net()
        return run_steps(net, SignSGD(net.parameters(), *settings), name, range(steps[name]))

    with vote_with_all_optimizers():  # it leaves this optimizer alone
        results = train_together(train, "abcde")
    assert_close(results, imitate_majority(steps, *settings), rtol=0, atol=0)
    assert torch.equal(train("a"), imitate_majority({"a": 12}, *settings)["a"])


def step_with(gradients, momentum=0.0):
    weight = nn.Parameter(torch.zeros(10_000))
    optimizer = SignSGD([weight], 1.0, momentum)
    for gradient in gradients:
        weight.grad = None if gradient is None else torch.full_like(weight, gradient)
        optimizer.step()
    return weight.detach()


def test_ties_are_fair_and_keyed_by_the_round():
    with open_cluster(lambda name: step_with([1 if name == "a" else -1]), "ab") as cluster:
        first, second, again = (dict(cluster.train(round_=number)) for number in (1, 2, 1))
    assert first["a"].abs().eq(1).all() and abs(first["a"].mean()) < 0.04
    assert torch.equal(first["a"], first["b"]) and torch.equal(first["a"], again["a"])
    assert abs((first["a"] * second["a"]).mean()) < 0.04


@pytest.mark.parametrize("names", ["a", "ab", "abc", "abcd"])
def test_weights_without_a_gradient_do_not_drift(names):
    with open_cluster(lambda name: step_with([0] * 3), names) as cluster:
        assert not sum(cluster.train(round_=number)["a"] for number in (1, 2)).any()


def test_the_only_node_with_a_gradient_is_not_outvoted():
    moved = train_together(lambda name: step_with([-float(name == "b")] * 2))["a"]
    assert moved.mean().item() == pytest.approx(2 * (3 + 1) / (2 * 3), abs=0.05)


def test_missing_and_infinite_gradients_take_the_step_of_the_others():
    gradients = {"a": [1, None, None], "b": [torch.nan, 1, torch.inf], "c": [None] * 3}
    for weight in train_together(lambda name: step_with(gradients[name], 0.9)).values():
        assert weight.eq(-2).all()
    assert step_with([torch.nan, 0, 1], 0.9).eq(-1).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_state_dict_continues_the_training(dtype):
    net = make_net().to(dtype)
    optimizer = SignSGD(net.parameters(), 0.02, 0.8, 0.1)
    run_steps(net, optimizer, "a", range(3))
    copy = deepcopy(net)
    loaded = SignSGD(copy.parameters())
    loaded.load_state_dict(optimizer.state_dict())
    assert_close(loaded.state_dict()["state"], optimizer.state_dict()["state"], rtol=0, atol=0)
    expected = run_steps(net, optimizer, "a", range(3, 9))
    assert torch.equal(run_steps(copy, loaded, "a", range(3, 9)), expected)


@pytest.mark.parametrize("setting", [{"lr": -1}, {"momentum": 1}, {"weight_decay": torch.nan}])
def test_settings_are_checked_in_each_group(setting):
    with pytest.raises(ValueError, match=next(iter(setting))):
        SignSGD([{"params": make_net().parameters(), **setting}])
