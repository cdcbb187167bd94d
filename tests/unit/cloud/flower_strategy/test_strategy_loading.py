"""A value of `cloud.strategy` gives a strategy, and a strategy gives such a value."""

import threading

import pytest
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import FedAdam, FedAvg

from hierfl.cloud.flower_strategy.loading import (
    convert_strategy_to_spec,
    load_strategy,
    use_strategy_object,
)
from hierfl.errors import ConfigError


class OwnAdam(FedAdam):
    pass


def make_strategy(eta):
    return OwnAdam(eta=eta)


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("FedAdam", FedAdam),
        (f"{__name__}:OwnAdam", OwnAdam),
        (f"{__name__}:make_strategy", OwnAdam),
    ],
)
def test_a_class_or_a_function_gets_the_options(name, kind):
    strategy = load_strategy({name: {"eta": 0.3}})
    assert type(strategy) is kind
    assert strategy.eta == 0.3


@pytest.mark.parametrize(
    ("spec", "problem"),
    [
        ("FedNothing", "(?s)no strategy 'FedNothing'.*FedAvg"),
        ("Strategy", "no strategy 'Strategy'"),
        ({"FedAvg": {"speed": 1}}, "FedAvg failed: TypeError.*speed"),
        ("FedXgbBagging", "joins trees"),
        ("math:pi", "is an object of the class float"),
        ("builtins:dict", "dict, which is no Flower strategy"),
        ({"flwr.server.strategy:FedAvg": {"fraction_train": 1}}, "older interface"),
    ],
)
def test_a_wrong_value_is_refused(spec, problem):
    with pytest.raises(ConfigError, match=problem):
        load_strategy(spec)


@pytest.mark.parametrize(("kind", "name"), [(FedAdam, "FedAdam"), (OwnAdam, f"{__name__}:OwnAdam")])
def test_an_object_comes_back_as_a_copy(kind, name):
    given = kind(eta=0.3)
    spec = convert_strategy_to_spec(given)
    copy = load_strategy(spec)
    assert [*spec] == [name]
    assert copy is not given
    assert (type(copy), vars(copy)) == (kind, vars(given))


def test_the_object_itself_is_used_only_in_the_block_and_while_unchanged():
    given = FedAdam(eta=0.3)
    spec = convert_strategy_to_spec(given)
    with use_strategy_object(given):
        assert load_strategy(spec) is given
    assert load_strategy(spec) is not given
    given.eta = 0.5
    with use_strategy_object(given):
        assert load_strategy(spec).eta == 0.3


def test_the_part_of_an_object_that_cannot_be_stored_is_named():
    given = FedAvg()
    given.lock = threading.Lock()
    with pytest.raises(ConfigError, match=r"pickle fails for FedAvg\.lock"):
        convert_strategy_to_spec(given)


def test_an_object_with_the_older_interface_is_refused():
    with pytest.raises(ConfigError, match="older interface"):
        convert_strategy_to_spec(OlderFedAvg())
