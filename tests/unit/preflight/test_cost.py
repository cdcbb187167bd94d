"""What a federation of any size takes, against figures made by hand."""

from __future__ import annotations

import io
import math
import re

import pytest

from hierfl.config import load_config
from hierfl.config.schema import Config
from hierfl.config.tree import Role
from hierfl.errors import ConfigError
from hierfl.numerics.layout import Layout
from hierfl.planning.forecast import forecast_traffic
from hierfl.planning.plan import RunPlan, make_plan, resolve_config
from hierfl.preflight.cost import (
    CostScenario,
    LinearCost,
    LinkSpeed,
    MeasuredCpuCosts,
    ResourcePrices,
    choose_edge_count,
    estimate_cost,
)
from hierfl.preflight.cost_command import print_cost_estimate, read_scenario
from hierfl.preflight.memory import EDGE_PROCESS_BYTES, estimate_model_memory

D = 8000
MEASURED = MeasuredCpuCosts(
    ballot=LinearCost(1e-3, 1e-6),  # 9 ms
    decision=LinearCost(0.1, 0.0),
    base=LinearCost(2e-3, 0.0),
    edge_round=LinearCost(0.2, 0.0),
    report=LinearCost(0.0, 5e-6),  # 40 ms
    cloud_round=LinearCost(0.3, 0.0),
)


def planned(*sets: str) -> tuple[Config, RunPlan]:
    config = resolve_config(
        load_config(
            None,
            ["algorithm.name=hier-signsgd", "algorithm.edge_steps=4", "algorithm.rounds=5", *sets],
        )
    )
    return config, make_plan(config, Layout(("w",), ((D,),)), 0)


def test_a_round_is_the_sum_of_its_parts() -> None:
    config, plan = planned()
    device, edge = LinkSpeed(up=1e5, down=1e6, rtt=0.05), LinkSpeed(up=1e6, down=1e6, rtt=0.01)
    scenario = CostScenario(
        10, 2, device, edge, gradient_s=0.02, prices=ResourcePrices(core=36.0, gb=1e6)
    )
    estimate = estimate_cost(config, plan, scenario, MEASURED)
    sizes = plan.sizes
    assert (sizes.ballot, sizes.decision) == (1000, 1000)
    headers = 140 + 66 + 66  # of gRPC, of the packet, and of an acknowledgement
    up = 4 * (1000 + 19) + 164 + 5 * headers
    down = 3 * 1000 + 4 * 12 + sizes.downlink + 102 + 5 * headers
    assert estimate.round_parts_s["gradients"] == pytest.approx(4 * 0.02)
    assert estimate.round_parts_s["device links"] == pytest.approx(
        5 * 0.05 + 8 * up / 1e5 + 8 * down / 1e6
    )
    assert estimate.round_parts_s["edges' CPUs"] == pytest.approx(
        4 * (0.1 + 5 * 0.009) + 0.2 + 5 * 0.002
    )
    assert estimate.round_parts_s["edge links"] == pytest.approx(
        2 * 0.01 + 8 * (sizes.report + sizes.downlink + 580 + 4 * headers + 3 * 66) / 1e6
    )
    assert estimate.round_parts_s["the cloud's CPU"] == pytest.approx(0.3 + 2 * 0.04)
    assert estimate.round_s == pytest.approx(sum(estimate.round_parts_s.values()))
    assert estimate.bottleneck == "edges' CPUs"
    devices, edges, cloud = estimate.tiers
    assert edges.memory_bytes == EDGE_PROCESS_BYTES + estimate_model_memory(plan, "edge", 5)
    hours = 5 * estimate.round_s / 3600
    sent = forecast_traffic(config, plan, clusters=[5, 5]).sum_payload_bytes()
    out = (sent["device_down"] + sent["edge_up"]) / 1e9
    assert edges.price == pytest.approx(2 * hours * 36 + out * 1e6)
    assert cloud.price == pytest.approx(hours * 36 + sent["edge_down"] / 1e9 * 1e6)
    assert devices.price == 0


@pytest.mark.parametrize(
    ("name", "gradients"),
    [("hier-signsgd", 4), ("sparseloco", 4 * 30), ("dc-hier-signsgd", 4 + 4)],
)
def test_all_gradients_of_a_round_take_time(name: str, gradients: int) -> None:
    config, plan = planned(f"algorithm.name={name}")
    estimate = estimate_cost(config, plan, CostScenario(10, 2, gradient_s=0.02), MEASURED)
    assert estimate.round_parts_s["gradients"] == pytest.approx(gradients * 0.02)


def test_bytes_are_those_of_the_forecast() -> None:
    config, plan = planned("edges.0.devices=7", "edges.1.devices=7", "algorithm.participation=0.5")
    estimate = estimate_cost(config, plan, CostScenario(14, 2), MEASURED)
    sent = forecast_traffic(config, plan).sum_payload_bytes()
    assert estimate.payload_bytes == sum(sent.values())
    device, edge, _ = estimate.tiers
    assert device.up_bytes * 14 * 5 == pytest.approx(sent["device_up"])
    assert edge.down_bytes * 2 * 5 == pytest.approx(sent["edge_down"])


@pytest.mark.parametrize("devices", [1, 2, 57, 10_000, 1_000_000])
def test_no_other_number_of_edges_makes_a_round_shorter(devices: int) -> None:
    config, plan = planned()
    best = choose_edge_count(config, D, devices, MEASURED)
    assert 1 <= best <= devices

    def round_s(edges: int) -> float:  # as if devices could be divided
        cluster_s = devices / edges * (4 * 0.009 + 0.002)
        return cluster_s + edges * 0.04

    near = {min(devices, max(1, best + by)) for by in (-1, 0, 1)}
    assert min(near, key=round_s) == best
    assert estimate_cost(config, plan, CostScenario(devices), MEASURED).tiers[1].nodes == best


def read(link: str | None = None, price: str | None = None) -> CostScenario:
    return read_scenario(load_config(None), None, None, link, None, "0ms", price)


def test_a_link_without_limits_takes_no_time() -> None:
    assert LinkSpeed().estimate_exchange_s(1e12, 1e12) == 0
    assert read("rtt=40ms").device_link == LinkSpeed(math.inf, math.inf, 0.04)
    assert read("up=1mbit, down=2mbit").device_link == LinkSpeed(1e6, 2e6)


@pytest.mark.parametrize("text", [",", "up", "up=1", "up=1mbit,up=2mbit", "speed=1mbit", "rtt=5"])
def test_an_invalid_link_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="--link"):
        read(link=text)


@pytest.mark.parametrize("text", ["core=-1", "core=x", "gb=nan", "core=inf", "cpu=1"])
def test_an_invalid_price_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="--price"):
        read(price=text)


def test_options_become_a_question() -> None:
    config, _ = planned()
    assert read_scenario(config, None, None, None, None, "0ms", None) == CostScenario(6, 2)
    assert read_scenario(config, 100, None, "rtt=1ms", None, "20ms", "gb=1") == CostScenario(
        100, None, LinkSpeed(rtt=0.001), LinkSpeed(), 0.02, ResourcePrices(0.0, 1.0)
    )
    with pytest.raises(ConfigError, match="3 edges are more than 2 devices"):
        read_scenario(config, 2, 3, None, None, "0ms", None)
    with pytest.raises(ConfigError, match="--gradient"):
        read_scenario(config, 2, 1, None, None, "20", None)


def test_an_edge_of_ef_muon_needs_more_time_than_a_majority_vote() -> None:
    muon, majority = (
        estimate_cost(*planned(f"algorithm.name={name}"), CostScenario(100, 2)).round_parts_s
        for name in ("ef-muon", "hier-signsgd")
    )
    assert muon["edges' CPUs"] > majority["edges' CPUs"]


def test_the_table_names_the_bottleneck() -> None:
    config, _ = planned("model=mlp", "data.dataset=digits")
    file = io.StringIO()
    print_cost_estimate(
        config, CostScenario(1000, 10, LinkSpeed(up=1000.0), prices=ResourcePrices(1.0, 1.0)), file
    )
    text = file.getvalue()
    assert re.search(r"device links .*the bottleneck", text)
    assert "1,000 devices on 10 edges" in text and "money" in text


@pytest.mark.parametrize(
    ("algorithm", "device", "edge", "cloud"),
    [
        ("hier-signsgd", 5.0, 4.5, 3.9),
        ("ef-muon", 5.1, 8.2, 7.9),
        ("ef-lion", 7.1, 8.8, 7.8),
        ("hier-sgd", 16.2, 22.4, 9.0),
    ],
)
def test_the_memory_is_near_what_was_measured(
    algorithm: str, device: float, edge: float, cloud: float
) -> None:
    """In sizes of the model; see benchmarks/resources/README.md."""
    config, _ = planned(f"algorithm.name={algorithm}")
    plan = make_plan(config, Layout(("w",), ((10**6,),)), 0)
    nodes: tuple[tuple[Role, int, float], ...]
    nodes = ("device", 1, device), ("edge", 2, edge), ("cloud", 1, cloud)
    for role, children, measured in nodes:
        computed = estimate_model_memory(plan, role, children) / 4e6
        assert 0.85 < computed / measured < 1.25
