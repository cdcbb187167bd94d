"""What a strategy asks for in vain causes a warning, or an error if the result would mislead."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg, FedMedian

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.base import Settings
from hierfl.cloud.flower_strategy.checks import (
    check_requests,
    describe_strategy_limits,
    list_weight_keys,
)
from hierfl.errors import ConfigError
from tests.federation.toy import LAYOUT


class Evaluating(FedAvg):
    def aggregate_evaluate(self, server_round, replies):
        return None


def add_noise(strategy):
    return DifferentialPrivacyServerSideFixedClipping(strategy, 1.0, 1.0, 2)


def list_limits(strategy, algorithm):
    return [*describe_strategy_limits(strategy, BUILT_IN_ALGORITHMS[algorithm](LAYOUT, Settings()))]


def make_model(**changes):
    values = {"weight": 1, "mean": 0} | changes
    return ArrayRecord({name: Array(np.float32([value])) for name, value in values.items()})


def check_messages(nodes=(1, 2), config=None, kind="train", **changes):
    """Check a message to each of `nodes`, at a cloud with the edges 1 and 2 and the rate 0.1."""
    content = RecordDict({"arrays": make_model(**changes), "config": ConfigRecord(config)})
    requests = [Message(content, node, kind) for node in nodes]
    return check_requests(requests, make_model(), [1, 2], 0.1, ["mean"])


@pytest.mark.parametrize(("key", "own"), [("num-examples", []), ("train_loss", []), ("n", ["n"])])
def test_the_weight_key_is_found_inside_a_wrapper_and_never_hides_the_loss(key, own):
    assert list_weight_keys(add_noise(FedAvg(weighted_by_key=key))) == ["num-examples", *own]


def test_ordinary_strategies_have_no_limits():
    assert list_limits(FedAvg(), "dc-hier-signsgd") == []
    assert list_limits(FedMedian(), "hier-signsgd") == []


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        (Evaluating(), "does not use its aggregate_evaluate;"),
        (FedAvg(fraction_evaluate=0.5), "does not use its fraction_evaluate;"),
        (FedAvg(weighted_by_key="n"), "weighted_by_key (n)"),
        (add_noise(FedAvg()), "not the algorithm's drift corrections"),
        (FedMedian(), "drift corrections"),
    ],
)
def test_each_limit_has_one_warning(strategy, expected):
    [warning] = list_limits(strategy, "dc-hier-signsgd")
    assert expected in warning


def test_ordinary_messages_and_rounding_errors_pass():
    assert check_messages(config={"server-round": 1, "lr": 0.1}, weight=1.000001) == []


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"config": {"lr": 0.2, "epochs": 2}}, "(epochs, lr) has no effect"),
        ({"config": {"proximal-mu": 0.0}}, "(proximal-mu) has no effect"),
        ({"kind": "train.fast"}, "the message type train.fast"),
        ({"nodes": [2]}, "it samples edges"),
        ({"mean": 5}, "other statistics"),
    ],
)
def test_a_request_without_effect_has_one_warning(arguments, expected):
    [warning] = check_messages(**arguments)
    assert expected in warning


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({"nodes": [1, 1]}, r"the nodes \[1, 1\]"),
        ({"nodes": [1, 3]}, r"the nodes \[1, 3\]"),
        ({"weight": 1.001}, "other arrays"),
        ({"control": 0}, "other arrays"),
        ({"config": {"proximal-mu": 0.1}}, "sends proximal-mu"),
        ({"config": {"clipping_norm": 1.0}}, "sends clipping_norm"),
    ],
)
def test_a_request_whose_replies_would_mislead_is_refused(arguments, problem):
    with pytest.raises(ConfigError, match=problem):
        check_messages(**arguments)
