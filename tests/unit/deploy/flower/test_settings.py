"""The run config of Flower's engine: every key of a topology, and what is wrong with one."""

from __future__ import annotations

from typing import Any

import pytest

import hierfl
from hierfl.config import Algorithm, Data, Downlink, Quorum, Uplink, load_config
from hierfl.config.sections import Evaluate, MetricExporters
from hierfl.deploy.flower.settings import build_topology, check_run_config, read_discovery_settings
from hierfl.errors import ConfigError
from tests.unit.deploy.flower.run_config import PYPROJECT, RUN_CONFIG

EDGES = {"edges": [{"name": "east", "devices": 3}, {"name": "west", "devices": 3}]}


def test_the_defaults_are_the_topologys() -> None:
    made = build_topology(RUN_CONFIG, EDGES)
    assert made == load_config(None, ["name=flower"]).model_copy(update={"edges": made.edges})
    assert made.tree.clusters == load_config(None).tree.clusters


@pytest.mark.parametrize(
    ("section", "model"),
    [
        ("algorithm", Algorithm),
        ("data", Data),
        ("downlink", Downlink),
        ("uplink", Uplink),
        ("quorum", Quorum),
        ("evaluate", Evaluate),
        ("metrics", MetricExporters),
    ],
)
def test_every_key_of_a_section_is_there(section: str, model: Any) -> None:
    for key in model.model_fields:
        dotted = f"{section}.{key}"
        assert dotted in RUN_CONFIG or any(name.startswith(f"{dotted}.") for name in RUN_CONFIG)


def test_slow_edges_are_awaited_until_a_round_timeout_that_is_set():
    assert not build_topology(RUN_CONFIG, EDGES).quorum.wait_for_slow_edges
    made = build_topology(RUN_CONFIG | {"quorum.round_timeout": 30}, EDGES)
    assert made.quorum.wait_for_slow_edges and made.quorum.round_timeout == 30


def test_a_key_is_set_by_its_dotted_name() -> None:
    made = build_topology(
        RUN_CONFIG
        | {
            "data.partition.kind": "dirichlet",
            "data.partition.alpha": 0.5,
            "algorithm.lr": 0.1,
            "algorithm.options": "{decay: 0.5, warm: true}",
        },
        EDGES,
    )
    assert made.data.partition.model_dump() == {
        "kind": "dirichlet",
        "alpha": 0.5,
        "within": "federation",
    }
    assert made.algorithm.lr == 0.1
    assert made.algorithm.options == {"decay": 0.5, "warm": True}


def test_discovery_settings_are_read_from_the_run_config() -> None:
    own = read_discovery_settings(RUN_CONFIG | {"edges": 3, "wait": 10})
    assert (own.tier, own.edges, own.wait, own.link) == ("cloud", 3, 10.0, "stream")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"edges": "two"}, "edges: should be of type int, got 'two'"),
        ({"link": "pigeon"}, "link: should be stream or flower, got 'pigeon'"),
    ],
)
def test_an_invalid_run_config_key_is_named(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_discovery_settings(RUN_CONFIG | change)


def test_a_missing_key_is_named() -> None:
    with pytest.raises(ConfigError, match="token: the run config lacks this key"):
        read_discovery_settings({key: value for key, value in RUN_CONFIG.items() if key != "token"})


def test_a_wrong_key_of_the_topology_is_named() -> None:
    with pytest.raises(ConfigError, match=r"algorithm\.rounds"):
        build_topology(RUN_CONFIG | {"algorithm.rounds": 0}, EDGES)


def test_texts_are_in_the_dialect_of_topologies() -> None:
    made = build_topology(RUN_CONFIG | {"algorithm.options": "{decay: 1e-3}"}, EDGES)
    assert made.algorithm.options == {"decay": 0.001}
    with pytest.raises(ConfigError, match=r"data\.dataset:1:\d+: .* but the text ends"):
        build_topology(RUN_CONFIG | {"data.dataset": "{csv: {target: y"}, EDGES)


def test_every_section_can_be_in_a_text_of_yaml() -> None:
    text = """
algorithm: {rounds: 3, options: {a: 1}}
privacy: {epsilon: 8, delta: 1e-5}
faults: {sign_flip: [east-1]}
overlap: {rounds: 1}
"""
    run_config = RUN_CONFIG | {"algorithm.rounds": 9, "algorithm.lr": 0.1, "topology": text}
    check_run_config(run_config)  # before it is known whether there is an east-1
    made = build_topology(run_config, EDGES)
    assert (made.algorithm.rounds, made.algorithm.lr, made.overlap.rounds) == (3, 0.1, 1)
    assert made.privacy and made.privacy.epsilon == 8
    assert made.faults.sign_flip == ("east-1",)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "edges: [{name: a}]",
            "topology: edges: cannot be set here: the nodes are discovered on the SuperLink",
        ),
        ("digits", "topology: should be keys of a topology, got 'digits'"),
        ("{algorithm: {rounds: 0}}", r"algorithm\.rounds"),
        ("{privcy: {}}", "privcy"),
        ("{a: ", "topology:1:"),
    ],
)
def test_an_error_in_the_topology_yaml_is_named(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        check_run_config(RUN_CONFIG | {"topology": text})


def test_apps_of_the_first_release_lack_the_topology_key() -> None:
    check_run_config({key: value for key, value in RUN_CONFIG.items() if key != "topology"})


def test_the_app_and_the_package_have_one_version() -> None:
    assert PYPROJECT["project"]["version"] == hierfl.__version__
