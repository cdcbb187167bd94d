"""`vote` on a real link, against a loop in plain PyTorch."""

from __future__ import annotations

import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.testing import assert_close

from hierfl.optim import SignSGD, vote
from hierfl.optim.mean_vote import vote_with_all_optimizers
from hierfl.process.log_throttle import WARNED_IN_PROCESS
from tests.support.nodes.voting_nodes import (
    compute_loss,
    fill_weights,
    flatten_weights,
    imitate_mean_votes,
    make_net,
    open_cluster,
    run_steps,
    train_together,
)

make_sgd = partial(SGD, lr=0.1, momentum=0.9)
STEPS = {"a": range(6), "b": range(6), "c": range(6)}


def make_groups(parameters):
    first, *others = parameters
    return AdamW([{"params": [first], "lr": 0.03}, {"params": others}], 0.01, weight_decay=0.1)


def assert_replicas(results):
    first, *others = results.values()
    assert_close(others, [first] * len(others), rtol=0, atol=0)


@pytest.mark.parametrize("make_optimizer", [make_sgd, make_groups])
@pytest.mark.parametrize("way", ["line", "flag", "both", "twice"])
def test_votes_equal_a_plain_loop_with_unequal_epochs(make_optimizer, way):
    steps = {"a": range(8), "b": range(3), "c": range(6)}

    def train(name):
        net = make_net()
        optimizer = make_optimizer(net.parameters())
        for _ in range({"flag": 0, "twice": 2}.get(way, 1)):
            assert vote(optimizer) is optimizer
        return run_steps(net, optimizer, name, steps[name])

    with vote_with_all_optimizers() if way in ("flag", "both") else nullcontext():
        results = train_together(train)
    assert_close(results, imitate_mean_votes(make_optimizer, steps))


class LoggingSGD(SGD):
    def step(self, closure=None):
        return super().step(closure)


class HookedWrapper(torch.optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, inner.defaults)
        self.inner = inner

    def step(self, closure=None):
        return self.inner.step(closure)


class PlainWrapper(torch.optim.Optimizer):
    def __init__(self, inner):
        self.inner = inner

    def step(self, closure=None):
        return self.inner.step(closure)


@pytest.mark.parametrize("call", ["plain", "positional", "named"])
@pytest.mark.parametrize("kind", [LoggingSGD, HookedWrapper, PlainWrapper])
def test_closures_and_nested_steps_vote_once(kind, call):
    def train(name):
        net = make_net()
        inner = make_sgd(net.parameters())
        optimizer = vote(kind(net.parameters(), 0.1, 0.9) if kind is LoggingSGD else kind(inner))

        def compute(step):
            net.zero_grad(set_to_none=False)
            compute_loss(net, name, step).backward()
            return step

        for step in STEPS[name]:
            if call == "plain":
                compute(step)
                optimizer.step()
            elif call == "positional":
                assert optimizer.step(partial(compute, step)) == step
            else:
                assert optimizer.step(closure=partial(compute, step)) == step
        return flatten_weights(net)

    with nullcontext() if kind is PlainWrapper else vote_with_all_optimizers():
        results = train_together(train)
    assert_replicas(results)
    assert_close(results, imitate_mean_votes(make_sgd, STEPS))


def test_a_scheduler_sets_the_rate():
    def make_scheduled(parameters, wrap=lambda unwrapped: unwrapped):
        optimizer = wrap(make_sgd(parameters))
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        optimizer.register_step_post_hook(lambda *_: scheduler.step())
        return optimizer

    def train(name):
        net = make_net()
        return run_steps(net, make_scheduled(net.parameters(), vote), name, STEPS[name])

    assert_close(train_together(train), imitate_mean_votes(make_scheduled, STEPS))


@pytest.mark.parametrize("fused", [False, True])
def test_each_node_has_its_own_grad_scaler(fused):
    def train(name):
        net = make_net()
        optimizer = vote(make_sgd(net.parameters(), fused=fused))
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0 ** (ord(name) - 94))
        for step in STEPS[name]:
            optimizer.zero_grad()
            factor = torch.inf if (name, step) == ("b", 2) else 1
            scaler.scale(factor * compute_loss(net, name, step)).backward()
            scaler.step(optimizer)
            scaler.update()
        return flatten_weights(net)

    expected = imitate_mean_votes(make_sgd, STEPS | {"b": [0, 1, 3, 4, 5]})
    assert_close(train_together(train), expected)


@pytest.mark.parametrize("value", [torch.nan, -torch.inf, 1e30])
def test_a_gradient_that_is_not_finite_does_not_vote(value):
    def train(name):
        net = make_net()
        optimizer = vote(make_sgd(net.parameters()))
        for step in range(7):
            optimizer.zero_grad()
            compute_loss(net, name, step).backward()
            if (name, step) == ("b", 0) or step == 6:
                net[2].bias.grad[1] = value
            optimizer.step()
        return flatten_weights(net)

    with open_cluster(train) as cluster:
        assert_close(cluster.train(), imitate_mean_votes(make_sgd, STEPS, {("b", 0)}))
        assert cluster.grid.faults().abstained == 4
        assert "b abstains" in cluster.take_warnings()


def test_a_missing_gradient_counts_as_zero_unless_all_lack_it():
    def train(name):
        used, unused, empty = (nn.Parameter(torch.ones(size)) for size in (2, 2, 0))
        optimizer = vote(SGD([used, unused, empty], 1.0, weight_decay=0.5))
        empty.grad = torch.ones(0)
        used.grad = torch.tensor([4.0, -4.0]) if name == "a" else None
        optimizer.step()
        return used.tolist(), unused.tolist()

    assert train_together(train, "ab") == dict.fromkeys("ab", ([-1.5, 2.5], [1.0, 1.0]))


@pytest.mark.parametrize("make_optimizer", [make_sgd, torch.optim.SparseAdam, SignSGD])
def test_sparse_gradients_equal_dense_ones(make_optimizer):
    def train(name, is_sparse=True):
        net = fill_weights(nn.Embedding(9, 4, sparse=is_sparse))
        optimizer = vote(make_optimizer(net.parameters()))
        for step in range(4):
            optimizer.zero_grad()
            if (name, step) not in [("a", 0), ("b", 2)]:
                net(torch.tensor([ord(name) - 97, step, step])).square().sum().backward()
            optimizer.step()
        return net.weight.detach()

    results = train_together(train)
    assert_replicas(results)
    assert_close(results, train_together(partial(train, is_sparse=False)))
    if make_optimizer is not SignSGD:
        moved = (results["a"] != fill_weights(nn.Embedding(9, 4)).weight).any(1)
        assert moved.tolist() == [True] * 4 + [False] * 5


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64, torch.complex64])
@pytest.mark.parametrize(
    "make_optimizer", [partial(SGD, lr=0.1), partial(SignSGD, lr=0.03, momentum=0.5)]
)
def test_any_dtype_and_memory_format_finds_the_optimum(dtype, make_optimizer):
    target = torch.linspace(-1, 1, 72).view(2, 4, 3, 3).to(dtype)

    def train(name):
        weight = nn.Parameter(torch.zeros_like(target, memory_format=torch.channels_last))
        scalar = nn.Parameter(torch.ones((), dtype=dtype))
        optimizer = vote(make_optimizer([weight, scalar]))
        for _ in range(40):
            optimizer.zero_grad()
            ((weight - target).abs().square().sum() + scalar.abs().square()).backward()
            optimizer.step()
        return weight.detach() + scalar.detach()

    results = train_together(train, "ab")
    assert_replicas(results)
    assert_close(results["a"], target, rtol=0, atol=0.15)


@pytest.mark.parametrize(
    ("turns", "means"),
    [
        ({"a": "xyxy", "b": "xyxy"}, {"a": [2, 2, 2, 2], "b": [2, 2, 2, 2]}),
        ({"a": "yxy", "b": "xyxy"}, {"a": [1, 2, 2], "b": [2, 2, 3, 3]}),
        ({"a": "xyxy", "b": "xxyyxy"}, {"a": [2, 2, 2, 2], "b": [2, 3, 2, 3, 2, 2]}),
    ],
)
def test_nodes_at_different_optimizers_meet_again(turns, means):
    def train(name):
        weights = {"x": nn.Parameter(torch.ones(1)), "y": nn.Parameter(torch.ones(2))}
        optimizers = {key: vote(SGD([weight], 0.0)) for key, weight in weights.items()}
        seen = []
        for key in turns[name]:
            weights[key].grad = torch.full_like(weights[key], 1 if name == "a" else 3)
            optimizers[key].step()
            seen.append(weights[key].grad[0].item())
        return seen

    with open_cluster(train, "ab") as cluster:
        assert cluster.train() == means
        assert ("at another optimizer" in cluster.take_warnings()) == (turns["a"] != turns["b"])


class ProximalSGD(SGD):
    def step(self, model, closure):
        assert isinstance(model, nn.Module)
        return super().step(closure)


@pytest.mark.parametrize(
    "way", ["inner step", "further argument", pytest.param("compiled", marks=pytest.mark.medium)]
)
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")
def test_unusual_steps_with_the_apps_own_gradient_buffers(way):
    def train(name):
        net = make_net()
        if name == "a":
            vote(make_sgd(make_net().parameters()))  # it never steps
        step = vote(HookedWrapper(make_sgd(net.parameters()))).inner.step
        proximal = vote(ProximalSGD(net.parameters(), 0.1, 0.9))
        buffers = [torch.zeros_like(parameter) for parameter in net.parameters()]
        for parameter, buffer in zip(net.parameters(), buffers, strict=True):
            parameter.grad = buffer

        def compute(number):
            gradients = torch.autograd.grad(compute_loss(net, name, number), net.parameters())
            for buffer, gradient in zip(buffers, gradients, strict=True):
                buffer.copy_(gradient)

        if way == "compiled":
            step = torch.compile(step, backend="eager")
        for number in STEPS[name]:
            if way == "further argument":
                proximal.step(net, partial(compute, number))
            else:
                compute(number)
                step()
        return flatten_weights(net)

    assert_close(train_together(train), imitate_mean_votes(make_sgd, STEPS))


class NoisySGD(SGD):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.noise_multiplier = 1.0


@pytest.mark.parametrize("kind", [torch.optim.LBFGS, NoisySGD])
def test_optimizers_that_need_their_own_gradient_are_refused(kind):
    def train(name):
        net = make_net()
        vote(kind(net.parameters())).step(lambda: compute_loss(net, name, 0).backward())

    with open_cluster(train, "a") as cluster:
        cluster.train()
    assert kind.__name__ in cluster.errors["a"]


def test_late_unfreezing_and_new_optimizers_keep_the_replicas():
    def train(name):
        net = make_net()
        optimizer = vote(make_sgd(net[2].parameters()))
        run_steps(net, optimizer, name, range(2))
        optimizer.add_param_group({"params": net[0].parameters()})
        run_steps(net, optimizer, name, range(2))
        return run_steps(net, vote(make_sgd(net.parameters())), name, range(2))

    assert_replicas(train_together(train))


def test_the_step_after_a_failed_one_votes():
    def train(name):
        net = make_net()
        optimizer = vote(make_sgd(net.parameters()))
        with optimizer.register_step_pre_hook(lambda *_: 1 / 0), suppress(ZeroDivisionError):
            run_steps(net, optimizer, name, [0])
        return run_steps(net, optimizer, name, [1])

    assert_replicas(train_together(train))


def test_a_thread_of_the_app_votes_and_nothing_outlasts_the_message():
    def train(name):
        net = make_net()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(run_steps, net, vote(make_sgd(net.parameters())), name, range(3)).result()
        return weakref.ref(net[0].weight)

    with open_cluster(train, "a") as cluster:
        weight = cluster.train()["a"]
        assert cluster.grid.votes.ledger.take_report()[0].steps == 3
        gc.collect()
        assert weight() is None


@pytest.mark.parametrize("where", ["no link", "evaluation"])
def test_without_a_train_message_it_steps_alone_and_says_so_once(where, caplog):
    def train(name, wrap=vote):
        net = make_net()
        return run_steps(net, wrap(make_sgd(net.parameters())), name, range(3))

    WARNED_IN_PROCESS.clear()
    with open_cluster(train, "a") as cluster:
        weights = train("a") if where == "no link" else cluster.train(kind="evaluate")["a"]
    assert torch.equal(weights, train("a", lambda unwrapped: unwrapped))
    assert caplog.text.count("steps alone") == 1


def test_only_an_optimizer_can_vote():
    with pytest.raises(TypeError, match="not a Sequential"):
        vote(make_net())
