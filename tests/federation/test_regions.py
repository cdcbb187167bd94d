"""A tier of regions between the cloud and the edges."""

from __future__ import annotations

import json

import numpy as np
import pytest

from hierfl.errors import ConfigError
from hierfl.planning.forecast import forecast_traffic
from hierfl.protocol.vectors import hash_model
from tests.federation.toy import Toy, toy

EXACT = [
    "algorithm.name=hier-sgd",
    "algorithm.lr=0.1",
    "downlink.codec=float32",
    "weights=equal",
]
"""Nothing is lost on the way: what is left is the order in which floats are added."""

TARGETS = {f"{edge}-{i}": 0.3 * i - 0.2 * len(edge) for edge in ("a", "b", "south") for i in (0, 1)}
TWO_TIERS = "edges=[{name: a, devices: 2}, {name: b, devices: 2}, {name: south, devices: 2}]"


def region(rounds: int = 1, codec: str = "float32") -> str:
    below = "{name: a, devices: 2}, {name: b, devices: 2}, {name: south, devices: 2}"
    return f"edges=[{{name: all, rounds: {rounds}, uplink: {{codec: {codec}}}, edges: [{below}]}}]"


@pytest.mark.medium
def test_a_region_of_all_edges_comes_to_the_model_of_two_tiers() -> None:
    plain, tiers = (toy([*EXACT, edges], targets=TARGETS) for edges in (TWO_TIERS, region()))
    plain.run()
    tiers.run()
    np.testing.assert_allclose(tiers.strategy.base, plain.strategy.base, rtol=1e-5, atol=1e-6)


@pytest.mark.medium
def test_a_region_that_runs_all_rounds_by_itself_comes_to_the_same_model() -> None:
    """Three rounds of the cloud, or one in which the region runs three."""
    sets = [*EXACT, "algorithm.schedule=constant"]
    plain = toy([*sets, TWO_TIERS], targets=TARGETS)
    alone = toy([*sets, region(rounds=3), "algorithm.rounds=1"], targets=TARGETS)
    plain.run()
    alone.run()
    np.testing.assert_allclose(alone.strategy.base, plain.strategy.base, rtol=1e-5, atol=1e-6)


def nest_regions(outer: int, inner: int) -> str:
    """Return a tree with an edge on each of three tiers; the arguments are the regions' rounds."""
    town = f"{{name: town, rounds: {inner}, edges: [{{name: a, devices: 2}}]}}"
    north = f"{{name: north, rounds: {outer}, edges: [{town}, {{name: b, devices: 1}}]}}"
    return f"edges=[{north}, {{name: south, devices: 3}}]"


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", ["hier-signsgd", "ef-muon"])
@pytest.mark.parametrize("keeps_best", [False, True])
@pytest.mark.parametrize(("outer", "inner"), [(1, 1), (2, 1), (1, 2), (2, 3)])
def test_all_devices_end_with_the_clouds_model_and_the_bytes_are_as_planned(
    algorithm: str, keeps_best: bool, outer: int, inner: int
) -> None:
    sets = [f"algorithm.name={algorithm}", f"evaluate.keep_best={keeps_best}"]
    federation = toy([*sets, nest_regions(outer, inner)])
    _, faults = federation.run()
    planned = forecast_traffic(federation.config, federation.plan).sum_payload_bytes()
    for tier in ("device", "edge", "region"):
        sent = getattr(federation.traffic, f"{tier}s")
        assert sent.up.payload == planned[f"{tier}_up"]
        assert sent.down.payload == planned[f"{tier}_down"]
    held = {device.replica.hash for device in federation.devices.values()}
    assert held == {hash_model(federation.strategy.base)}
    assert federation.results[-1].voters == {"north": 3, "south": 3}
    assert not any(faults.to_list())


@pytest.mark.medium
@pytest.mark.parametrize("key", ["keep_best=true", "patience=2"])
def test_devices_have_each_base_that_can_become_the_runs_model(key: str) -> None:
    federation = toy([nest_regions(2, 2), f"evaluate.{key}"])
    is_equal = []

    def compare_models() -> None:
        held = {device.replica.hash for device in federation.devices.values()}
        is_equal.append(held == {hash_model(federation.strategy.base)})

    federation.strategy.on_open = compare_models
    federation.run()
    assert is_equal == [True] * 3


def train_on_different_optima(region_rounds: int | None, edge_rounds: int, *sets: str) -> Toy:
    """Train on quadratic losses whose optima have the mean 0.4; None: the tree has no regions."""
    optima = {"a": 5.0, "b": 3.0, "c": -1.0, "d": -2.0, "e": -3.0}
    targets = {f"{edge}-{i}": optimum for edge, optimum in optima.items() for i in (0, 1)}
    edges: list[object] = [{"name": name, "devices": 2} for name in optima]
    if region_rounds is not None:
        north = {"name": "north", "rounds": region_rounds, "edges": edges[:2]}
        south = {"name": "south", "rounds": region_rounds, "edges": edges[2:4]}
        edges = [north, south, edges[4]]
    keys = ["name=ef-muon", "lr=0.01", f"rounds={edge_rounds // (region_rounds or 1)}"]
    sets = (*(f"algorithm.{key}" for key in keys), f"edges={json.dumps(edges)}", *sets)
    federation = toy(sets, targets=targets)
    federation.run()
    return federation


@pytest.mark.some(1)
@pytest.mark.parametrize("rounds", [1, 3])
def test_each_edge_corrects_towards_the_gradient_of_the_whole_tree(rounds: int) -> None:
    # At this rate the weights keep their mean of 0, so that gradient has the mean -0.4. In
    # the northern region alone it is -4, and in the southern region 1.5. Rounds are long, because
    # the mean of a few signs is a coarse estimate.
    sets = ["algorithm.lr=1e-6", "algorithm.edge_steps=24"]
    federation = train_on_different_optima(rounds, 2 * rounds, *sets)
    for name in "abcde":
        common = federation.inner[name].state["common"]  # type: ignore[union-attr]
        assert common.mean() == pytest.approx(-0.4, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, 3])
def test_regions_with_different_data_end_near_the_tree_without_regions(rounds: int) -> None:
    flat, linked = (
        float(train_on_different_optima(count, 90).strategy.base.mean()) for count in (None, rounds)
    )
    assert abs(linked - flat) < 0.1


def test_a_region_that_fails_in_one_round_takes_part_in_the_next() -> None:
    north = "{name: north, edges: [{name: a, devices: 2}, {name: b, devices: 1}]}"
    federation = toy([f"edges=[{north}, {{name: south, devices: 3}}]", "quorum.edges=0.5"])
    for name in ("a-0", "a-1", "b-0"):
        federation.trainers[name].poison = {5}  # the first gradient of the second round
    federation.run()
    voters = [result.voters for result in federation.results]
    assert voters == [{"north": 3, "south": 3}, {"south": 3}, {"north": 3, "south": 3}]


def test_devices_that_never_joined_do_not_lower_the_weight_of_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The limit of a weight grows with the number of devices that take part."""
    open_ = "{name: north, edges: [{name: a, devices: 10, least: 2}]}"
    sets = [f"edges=[{open_}, {{name: south, devices: 1}}]", "algorithm.rounds=2"]
    federation = toy([*sets, "quorum.devices=0.2", "quorum.step_timeout=0.01"])
    for i in range(2, 10):
        del federation.grids["a"].children[f"a-{i}"]
    federation.run()
    assert federation.results[-1].voters == {"north": 2, "south": 1}
    assert "of them count" not in caplog.text


@pytest.mark.parametrize("codec", ["tally", "qsgd"])
def test_a_region_needs_a_codec_that_contracts(codec: str) -> None:
    with pytest.raises(ConfigError, match=r"edges\.0\.uplink"):
        toy([region(codec=codec).replace("codec: qsgd", "codec: qsgd, bits: 2")])
