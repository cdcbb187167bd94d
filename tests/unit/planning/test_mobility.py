"""The built-in random moves of `mobility`."""

from __future__ import annotations

from collections import Counter

import pytest

from hierfl.config import load_config
from hierfl.config.digest import compute_config_digest
from hierfl.errors import ConfigError
from hierfl.planning.mobility import load_move_plan


def test_a_device_moves_with_the_probability_to_any_other_edge():
    plan_move = load_move_plan(load_config(None, ["mobility.probability=0.3"]))
    moves = [plan_move("a", round_, ["own", "last", "far"], "last") for round_ in range(3000)]
    shares = {edge: count / 3000 for edge, count in Counter(moves).items()}
    assert shares == pytest.approx({"own": 0.15, "last": 0.7, "far": 0.15}, abs=0.025)
    assert moves[:50] == [
        plan_move("a", number, ["own", "last", "far"], "last") for number in range(50)
    ]


def test_a_device_with_one_edge_stays():
    plan_move = load_move_plan(load_config(None, ["mobility.probability=1"]))
    assert plan_move("a", 1, ["own"], "own") == "own"


def test_nodes_must_agree_on_the_probability():
    configs = [
        load_config(None, [f"mobility.probability={probability}"]) for probability in (0.1, 0.2)
    ]
    first, second = map(compute_config_digest, configs)
    assert first.find_differing_keys(second) == ("mobility.probability",)


@pytest.mark.parametrize(
    ("value", "key"),
    [("{probability: 2}", "mobility.probability"), ("0.1", "mobility"), ("{p: 1}", "mobility.p")],
)
def test_an_error_names_the_key(value, key):
    with pytest.raises(ConfigError) as caught:
        load_config(None, [f"mobility={value}"])
    assert f"{key}: " in str(caught.value)
    assert "function-" not in str(caught.value)
