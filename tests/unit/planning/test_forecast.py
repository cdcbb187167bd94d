from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.numerics.layout import Layout
from hierfl.planning.forecast import TrafficForecast, forecast_traffic
from hierfl.planning.plan import make_plan, resolve_config
from hierfl.preflight.describe import build_configured_model

NORMED = """
from torch import nn

def build(classes):
    head = nn.Linear(12, classes)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 12), nn.BatchNorm1d(12), head)
"""

SMALL = ["data.dataset=digits", "algorithm.rounds=3", "algorithm.edge_steps=4"]
UNEVEN = "edges=[{name: a, devices: 3}, {name: b, devices: 1}]"
REGIONS = """edges=[{name: r, rounds: 2, uplink: {codec: topk, fraction: 0.2}, edges: [
    {name: s, edges: [{name: a, devices: 1}]}, {name: b, devices: 1}]}]"""


def planned(*sets: str) -> TrafficForecast:
    config = resolve_config(load_config(None, [*SMALL, *sets]))
    model = build_configured_model(config)
    return forecast_traffic(config, make_plan(config, model.layout, model.buffer_layout.d))


def sent(out: Path, *sets: str) -> dict[str, int]:
    config = resolve_config(load_config(None, [*SMALL, *sets]))
    run_in_memory(config, out, View())
    counts: dict[str, int] = json.loads((out / "summary.json").read_text())["bytes"]
    return counts


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", ["hier-signsgd", "hier-sgd", "ef-muon"])
@pytest.mark.parametrize("model", ["cnn", "mlp"])
def test_a_run_sends_exactly_what_was_planned(tmp_path: Path, algorithm: str, model: str) -> None:
    sets = [f"algorithm.name={algorithm}", f"model={model}"]
    assert sent(tmp_path, *sets) == planned(*sets).sum_payload_bytes()


@pytest.mark.medium
@pytest.mark.parametrize(
    "sets",
    [
        ["algorithm.edge_steps=1"],
        ["algorithm.rounds=1", UNEVEN],
        ["downlink.codec=qsgd", "downlink.bits=4", "edges=[{name: a, devices: 2}]"],
        ["downlink.codec=topk", "downlink.fraction=0.05", UNEVEN],
        ["algorithm.rounds=1", REGIONS],
        ["algorithm.tie=zero", "edges=[{name: a, devices: 3}, {name: b, devices: 2}]"],
        ["algorithm.tie=zero", "algorithm.name=signsgd-fv", "edges=[{name: a, devices: 2}]"],
    ],
)
def test_the_forecast_holds_for_other_tree_shapes(tmp_path: Path, sets: list[str]) -> None:
    assert sent(tmp_path, "model=mlp", *sets) == planned("model=mlp", *sets).sum_payload_bytes()


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", ["hier-signsgd", "hier-sgd", "ef-muon"])
def test_buffers_are_planned_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, algorithm: str
) -> None:
    (tmp_path / "normed_net.py").write_text(NORMED)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(sys.modules, "normed_net", raising=False)  # of another algorithm
    sets = ["model=normed_net:build", f"algorithm.name={algorithm}", UNEVEN]
    expected = planned(*sets)
    assert any(item.kind == "buffers" for item in expected.items)
    assert sent(tmp_path, *sets) == expected.sum_payload_bytes()


@pytest.mark.parametrize(
    ("rounds", "every", "judged"), [(6, 3, 2), (7, 3, 3), (2, 3, 1), (10**9, 2, 5 * 10**8)]
)
def test_models_are_judged_now_and_then_and_after_the_last_round(
    rounds: int, every: int, judged: int
) -> None:
    """A run may be without end: its forecast takes no longer."""
    config = resolve_config(
        load_config(None, [f"algorithm.rounds={rounds}", f"evaluate.every={every}"])
    )
    found = forecast_traffic(config, make_plan(config, Layout(("w",), ((800,),)), 0), metrics=50)
    times = {item.link: item.count for item in found.items if item.period == "evaluation"}
    assert times == {"device_up": 6 * judged, "edge_up": 2 * judged}


def test_full_precision_is_what_float32_would_be() -> None:
    full = planned("algorithm.name=hier-sgd", "model=mlp")
    assert full.sum_payload_bytes() == full.sum_float32_bytes()
    assert (
        planned("algorithm.name=hier-signsgd", "model=mlp").sum_float32_bytes()
        == full.sum_payload_bytes()
    )


def test_float32_traffic_is_proportional_to_participation() -> None:
    config = resolve_config(load_config(None, ["algorithm.rounds=2"]))
    expected = forecast_traffic(config, make_plan(config, Layout(("w",), ((800,),)), 0))
    whole = expected.sum_payload_bytes()
    assert expected.estimate_float32_bytes(whole) == expected.sum_float32_bytes()
    half = {**whole, "device_up": whole["device_up"] // 2}
    min_bytes = expected.estimate_float32_bytes(half)
    assert min_bytes["device_up"] * 2 == expected.sum_float32_bytes()["device_up"]
    assert min_bytes["device_down"] * 2 == expected.sum_float32_bytes()["device_down"]
    assert min_bytes["edge_up"] == expected.sum_float32_bytes()["edge_up"]
    twice = {link: 2 * whole[link] for link in whole}
    assert expected.estimate_float32_bytes(twice) == expected.sum_float32_bytes()
