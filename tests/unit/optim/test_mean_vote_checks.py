"""`--vote` warns once of each kind of app that it does not suit, and of no other."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedMedian
from torch import nn
from torch.optim import SGD, Adam

from hierfl.flower.link.vote_warnings import VoteFinding
from hierfl.optim.mean_vote import vote_with_all_optimizers
from hierfl.optim.mean_vote_checks import MeanVoteChecker
from tests.support.nodes.voting_nodes import fill_weights, make_net, open_model_cluster, run_steps

open_voters = partial(open_model_cluster, make_mod=MeanVoteChecker, examples={"a": 1, "b": 1})


@pytest.fixture(autouse=True)
def all_optimizers_vote():
    with vote_with_all_optimizers():
        yield


REPLIES = {
    "model": lambda net: net.state_dict(),
    "differences": lambda net: {key: tensor - 1 for key, tensor in net.state_dict().items()},
    "body": lambda net: net[0].state_dict(),
    "body and more": lambda net: net[0].state_dict() | {"variate": torch.ones(99)},
    "body's differences": lambda net: {
        key: tensor - 1 for key, tensor in net[0].state_dict().items()
    },
}


@pytest.mark.parametrize(
    ("steps", "examples", "reply", "text"),
    [
        ((8, 8), (10, 11), "model", ""),
        ((9, 1), (90, 3), "differences", ""),
        ((8, 8), (20, 10), "model", "num-examples"),
        ((3, 3), (1, 1), "model", "too few steps"),
        *(((8, 8), (1, 1), reply, "personal") for reply in REPLIES if "body" in reply),
        ((8, 8), (1, 1), "model", "FedMedian"),
    ],
)
def test_an_unfit_app_gets_one_warning(steps, examples, reply, text):
    def train(name, net):
        run_steps(net, SGD(net.parameters(), 0.1), name, range(steps["ab".index(name)]))
        return REPLIES[reply](net)

    with open_voters(train, examples=dict(zip("ab", examples, strict=True))) as cluster:
        if text == "FedMedian":
            cluster.grid.note_strategy(FedMedian())
        cluster.train_model()
        cluster.train_model()
        warnings = cluster.take_warnings()
    assert text in warnings and len(warnings.splitlines()) == bool(text)


@pytest.mark.parametrize(("rate", "diverges"), [(0.02, False), (0.4, True)])
def test_a_residual_that_keeps_growing_is_named(rate, diverges):
    def train(name, net):
        run_steps(net, SGD(net.parameters(), rate, momentum=0.9), name, range(40))
        return net.state_dict()

    with open_voters(train, build=lambda: fill_weights(nn.Linear(5, 3))) as cluster:
        for _ in range(3):
            state = cluster.train_model()["a"]
            cluster.model = ArrayRecord(state)
        assert (state["weight"].abs().max() > 10) == diverges
        assert cluster.take_warnings() == VoteFinding.GROWING_RESIDUAL * diverges


def test_entries_without_a_gradient_stay_still():
    def train(name, net):
        net[0].bias.register_hook(lambda grad: grad * (torch.arange(7) < 3 + (name == "b")))
        run_steps(net, Adam(net.parameters()), name, range(8))
        return net.state_dict()

    with open_voters(train) as cluster:
        moved = cluster.train_model()["a"]["0.bias"] != make_net()[0].bias
    assert moved.tolist() == [True] * 4 + [False] * 3
