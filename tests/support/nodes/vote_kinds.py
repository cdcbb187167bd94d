"""Each way in which the nodes of an app can vote, and a round with it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import NamedTuple

from torch.optim import SGD

from hierfl import optim
from hierfl.optim import mean_vote, sign_sgd, weight_vote
from hierfl.optim.mean_vote_checks import MeanVoteChecker
from tests.support.nodes.voting_nodes import open_model_cluster


class VoteKind(NamedTuple):
    """The parent's rule, and what makes a node's optimizer from its parameters."""

    rule: str
    make_optimizer: Callable


make_sgd = partial(SGD, lr=0.1, foreach=False)

VOTE_KINDS = {
    "vote": VoteKind(mean_vote.RULE, lambda tensors: optim.vote(make_sgd(tensors))),
    "SignSGD": VoteKind(sign_sgd.RULE, partial(optim.SignSGD, weight_decay=0.1)),
    "--vote": VoteKind(mean_vote.RULE, make_sgd),
    "--votes-per-round": VoteKind(weight_vote.RULE, make_sgd),
}


def run_voted_round(kind, build, train, steps):
    """Return the replies of the nodes a and b, whose `train(name, net)` takes so many steps.

    They vote at each step; with `--votes-per-round`, after all but the last.
    """

    def make_mod():
        if kind == "--vote":
            return MeanVoteChecker()
        if kind == "--votes-per-round":
            return partial(weight_vote.vote_on_weights, steps - 1)
        return lambda message, context, call_next: call_next(message, context)

    with (
        mean_vote.vote_with_all_optimizers() if kind == "--vote" else nullcontext(),
        open_model_cluster(train, make_mod, {"a": 1, "b": 1}, build) as cluster,
    ):
        if kind == "--votes-per-round":
            cluster.train_model()  # the first round is only watched
        return cluster.train_model()
