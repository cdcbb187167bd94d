"""Votes on the weights over a real link, against a loop in plain PyTorch."""

from __future__ import annotations

import copy
import threading
import weakref
from functools import partial

import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp.strategy import FedAvg
from torch import nn
from torch.optim import SGD, Adam
from torch.testing import assert_close

from hierfl.flower.link.vote_warnings import VoteFinding
from hierfl.optim import vote
from hierfl.optim.step_watcher import MAX_WATCHED_MODELS, report_all_steps
from hierfl.optim.weight_vote import vote_on_weights
from tests.support.nodes.voting_nodes import (
    LIMIT_S,
    ModelCluster,
    compute_loss,
    fill_weights,
    imitate_weight_votes,
    make_net,
    open_cluster,
    open_model_cluster,
    run_steps,
)

VOTES = 3
STEPS = {"a": 21, "b": 4, "c": 10}
EXAMPLES = {"a": 70, "b": 10, "c": 20}

make_sgd = partial(SGD, lr=0.05, momentum=0.9)
open_voters = partial(
    open_model_cluster, make_mod=lambda: partial(vote_on_weights, VOTES), examples=EXAMPLES
)


def train_plainly(name, net, make_optimizer=make_sgd, steps=STEPS):
    run_steps(net, make_optimizer(net.parameters()), name, range(steps[name]))
    return net.state_dict()


def run_two_rounds(train, **options):
    """Return the replies of the watched round and of the next, from the same model."""
    with open_voters(train, **options) as cluster:
        rounds = cluster.train_model(), cluster.train_model()
        assert not cluster.take_warnings()
    return rounds


def imitate(names="abc", make_optimizer=make_sgd, **options):
    steps = {name: STEPS[name] for name in names}
    return imitate_weight_votes(make_optimizer, steps, EXAMPLES, VOTES, **options)


class LoggingSGD(SGD):
    def step(self, closure=None):
        return super().step(SGD([nn.Parameter(torch.ones(2))]).step)  # a step within a step


@pytest.mark.parametrize("make_optimizer", [make_sgd, partial(Adam, lr=0.01), LoggingSGD])
def test_the_first_round_is_watched_and_the_next_equals_a_plain_loop(make_optimizer):
    train = partial(train_plainly, make_optimizer=make_optimizer)
    watched, voted = run_two_rounds(train)
    assert_close(watched, {name: train(name, make_net()) for name in STEPS}, rtol=0, atol=0)
    assert_close(voted, imitate(make_optimizer=make_optimizer))


def test_the_weight_is_the_one_that_the_strategy_uses():
    with open_voters(train_plainly, weight_key="tokens") as cluster:
        cluster.grid.note_strategy(FedAvg(weighted_by_key="tokens"))
        cluster.train_model()
        assert_close(cluster.train_model(), imitate())


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_personal_head_stays_out_of_the_vote(is_sent):
    def prepare(name, net):
        if is_sent:  # the node does not load the server's head
            fill_weights(net[2], ord(name))

    def train(name, net):
        prepare(name, net)
        state = train_plainly(name, net)
        ends[name] = state
        return {key: value for key, value in state.items() if is_sent or key.startswith("0.")}

    ends = {}
    run_two_rounds(train)
    assert_close(ends, imitate(shared=slice(2), prepare=prepare))


def test_the_steps_of_a_personal_model_do_not_count():
    def train(name, net):
        personal[name] = train_plainly(name, copy.deepcopy(net), Adam)
        return train_plainly(name, net)

    personal = {}
    assert_close(run_two_rounds(train)[1], imitate())
    assert_close(personal["a"], train_plainly("a", make_net(), Adam), rtol=0, atol=0)


def test_a_new_optimizer_goes_on_with_the_same_vote():
    def train(name, net):
        for step in range(STEPS[name]):
            run_steps(net, SGD(net.parameters(), 0.1), name, [step])
        return net.state_dict()

    assert_close(run_two_rounds(train)[1], imitate(make_optimizer=partial(SGD, lr=0.1)))


@pytest.mark.parametrize("order", ["in turn", "in phases"])
def test_parameters_change_only_after_their_own_step_and_keep_their_mean(order):
    def train(name, net):
        layers = [net[0], net[2]]
        turns = [0, 0, 1] * STEPS[name]
        for own in turns if order == "in turn" else sorted(turns):
            before = copy.deepcopy(layers[1 - own].state_dict())
            for parameter in layers[own].parameters():
                generator = torch.Generator().manual_seed(ord(name))
                parameter.grad = torch.randn(parameter.shape, generator=generator)
            SGD(layers[own].parameters(), 1 / STEPS[name]).step()
            assert_close(layers[1 - own].state_dict(), before, rtol=0, atol=0)
        return net.state_dict()

    rounds = run_two_rounds(train)
    for key in ("0.weight", "2.weight"):
        plain, voted = (
            sum(round_models[n][key] * EXAMPLES[n] / 100 for n in STEPS) for round_models in rounds
        )
        assert (voted - plain).norm() < 0.1 * (plain - make_net().state_dict()[key]).norm()
        plain, voted = (
            (round_models["a"][key] - round_models["b"][key]).norm() for round_models in rounds
        )
        assert voted < 0.95 * plain


def test_what_no_node_changes_stays_as_it_is():
    def train(name, net):
        rows = torch.arange(7) < 2 + "abc".index(name)
        net[0].weight.register_hook(lambda grad: grad * torch.outer(rows, torch.arange(5) < 3))
        net[0].bias.register_hook(lambda grad: grad * rows)
        return train_plainly(name, net)

    first = make_net().state_dict()
    for reply in run_two_rounds(train)[1].values():
        rows = torch.arange(7) < 4
        assert torch.equal(reply["0.bias"] != first["0.bias"], rows)
        moved = reply["0.weight"] != first["0.weight"]
        assert torch.equal(moved, torch.outer(rows, torch.arange(5) < 3))


@pytest.mark.parametrize("why", ["new", "few steps"])
def test_nobody_waits_for_a_node_that_cannot_vote(why):
    others_are_done = threading.Event()

    def train(name, net):
        assert name != "b" or others_are_done.wait(LIMIT_S)
        state = train_plainly(name, net, steps=STEPS | {"b": VOTES})
        others_are_done.set()
        return state

    with open_voters(train, quorum=1.0) as cluster:
        cluster.train_model("ac" if why == "new" else "abc")
        others_are_done.clear()
        replies = cluster.train_model()
        assert_close({name: replies[name] for name in "ac"}, imitate("ac"))
        assert cluster.take_warnings() == VoteFinding.FEWER_STEPS_THAN_VOTES


@pytest.mark.parametrize(("earlier_steps", "votes"), [(4, 3), (40, 2), (100, 0)])
def test_other_steps_than_in_the_last_round_renew_the_facts(earlier_steps, votes):
    steps = STEPS | {"a": earlier_steps}
    with open_voters(partial(train_plainly, steps=steps)) as cluster:
        cluster.train_model()
        steps.update(STEPS)
        cluster.train_model()
        assert cluster.grid.votes.ledger.take_report()[0].steps == 2 * VOTES + votes
        assert_close(cluster.train_model(), imitate())


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16, torch.complex64])
def test_parameters_of_other_dtypes_vote(dtype):
    def build():
        net = nn.Module()
        net.w = nn.Parameter(torch.zeros(4, 4, dtype=torch.promote_types(dtype, torch.float32)))
        return net

    def train(name, net):
        weight = nn.Parameter(net.w.detach().to(dtype).T)
        for _ in range(4):
            weight.grad = torch.full_like(weight, -4 * (name == "a"))
            SGD([weight], 1.0).step()
        return {"w": weight.detach().to(net.w.dtype)}

    voted = run_two_rounds(train, build=build, examples={"a": 1, "b": 1})[1]
    assert (voted["a"]["w"] == 10).all() and (voted["b"]["w"] == 6).all()


def train_with_lbfgs(name, net):
    torch.optim.LBFGS(net.parameters()).step(lambda: compute_loss(net, name, 0).detach())
    return net.state_dict()


def reply_with_differences(name, net):
    first = copy.deepcopy(net.state_dict())
    return {key: value - first[key] for key, value in train_plainly(name, net).items()}


@pytest.mark.parametrize(
    ("train", "finding"),
    [
        (train_with_lbfgs, "NO_STEPS"),
        (reply_with_differences, "NOT_IN_REPLY"),
        (lambda name, net: train_plainly(name, make_net(1)), "NOT_FROM_MESSAGE"),
        (partial(train_plainly, make_optimizer=partial(SGD, lr=1e30)), "NOT_FINITE"),
    ],
)
def test_the_run_says_once_why_nothing_votes(train, finding):
    with open_voters(train) as cluster:
        assert_close(cluster.train_model(), cluster.train_model(), rtol=0, atol=0, equal_nan=True)
        assert cluster.take_warnings() == VoteFinding[finding]


def test_a_reply_without_a_weight_is_named():
    with open_voters(train_plainly) as cluster:
        cluster.grid.note_strategy(FedAvg(weighted_by_key="tokens"))
        cluster.train_model()
        assert cluster.take_warnings() == VoteFinding.NO_WEIGHT


def test_a_step_that_the_app_undoes_is_named():
    def train(name, net):
        for step in range(6):
            before = copy.deepcopy(net.state_dict())
            run_steps(net, SGD(net.parameters()), name, [step])
            net.load_state_dict(before)
            run_steps(net, SGD(net.parameters()), name, [step])
        return net.state_dict()

    with open_voters(train) as cluster:
        cluster.train_model()
        cluster.train_model()
        assert cluster.take_warnings() == VoteFinding.STEP_UNDONE


def test_the_change_of_a_parameter_that_began_at_zero_is_no_weight():
    def build():
        return nn.Sequential(make_net(), nn.LayerNorm(3))

    with open_voters(reply_with_differences, build=build) as cluster:
        cluster.train_model()
        assert cluster.take_warnings() == VoteFinding.NOT_IN_REPLY


def test_the_values_of_other_records_may_differ_between_the_nodes():
    with open_voters(train_plainly) as cluster:
        cluster.train_model()
        messages = []
        for name in STEPS:
            own = ArrayRecord({"shares": torch.ones(3) * ord(name)})
            messages += cluster.make_messages(name, arrays=cluster.model, own=own)
        cluster.grid.send_and_receive(messages)
        assert_close(cluster.results, imitate())
        assert not cluster.take_warnings()


@pytest.mark.parametrize("gets_all_records", [True, False])
def test_the_arrays_of_different_records_are_never_mixed(gets_all_records):
    gradients = {"a": 1.0, "b": -1.0}

    def train_own_head(name, message, context):
        head = nn.Parameter(message.content[name].to_torch_state_dict()[name])
        head.grad = torch.full((3,), gradients[name])
        for _ in range(8):
            SGD([head], 0.5).step()
        cluster.results[name] = head.tolist()
        arrays = ArrayRecord({name: head.detach()})
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({name: arrays, "metrics": metrics}), reply_to=message)

    options = {"mods": lambda: [partial(vote_on_weights, VOTES)], "cluster_class": ModelCluster}
    with report_all_steps(), open_cluster(train_own_head, "ab", **options) as cluster:
        for _ in range(2):
            messages = []
            for name in "ab":
                sent = "ab" if gets_all_records else name
                heads = {name: ArrayRecord({name: torch.ones(3)}) for name in sent}
                messages += cluster.make_messages(name, **heads)
            replies = [*cluster.grid.send_and_receive(messages)]
    if gets_all_records:
        assert not any(reply.has_error() for reply in replies)
        assert cluster.results == {"a": [-3] * 3, "b": [5] * 3}
    else:
        assert "a['a']" in replies[0].error.reason


def test_an_optimizer_with_its_own_noise_is_refused():
    def make_noisy(parameters):
        optimizer = SGD(parameters)
        optimizer.noise_multiplier = 1.0
        return optimizer

    with open_voters(partial(train_plainly, make_optimizer=make_noisy)) as cluster:
        cluster.train(arrays=cluster.model)
        assert "differential privacy of SGD" in cluster.errors["a"]


def test_privacy_and_votes_at_each_step_are_refused_in_the_first_round():
    with open_voters(train_plainly, mods=[LocalDpMod(1.0, 1.0, 1.0, 0.1)]) as cluster:
        cluster.train(arrays=cluster.model)
        assert "LocalDpMod" in cluster.errors["a"]
    with open_voters(partial(train_plainly, make_optimizer=lambda p: vote(SGD(p)))) as cluster:
        cluster.train(arrays=cluster.model, secaggplus_configs=ConfigRecord())
        assert "SecAgg+" in cluster.errors["a"]
        cluster.train(arrays=cluster.model)
        assert "only one of the two" in cluster.errors["a"]


def test_copies_of_the_model_are_not_kept_without_end():
    def train(name, net):
        train_plainly(name, net)
        for _ in range(3 * MAX_WATCHED_MODELS):
            other = make_net()
            run_steps(other, SGD(other.parameters()), name, [0])
            copies.append(weakref.ref(other[0].weight))
        assert sum(reference() is not None for reference in copies) <= MAX_WATCHED_MODELS
        return net.state_dict()

    copies = []
    with open_voters(train, examples={"a": 1}) as cluster:
        cluster.train_model()
        assert all(reference() is None for reference in copies)
