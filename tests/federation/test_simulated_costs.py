"""Simulated time, `hierfl plan` and simulated energy against closed formulas."""

from __future__ import annotations

import math
from itertools import product

import pytest

from hierfl.config import load_config
from hierfl.planning.plan import collect_config_notes, resolve_config
from hierfl.planning.simulation_notes import describe_plan_gaps
from tests.federation.memory_runs import ROUNDS, STEPS, run
from tests.federation.round_times import time_round

SLOW = pytest.mark.slow
TREE = ("model={mlp: {hidden: [256]}}", "edges=[{name: a, devices: 3}, {name: b, devices: 3}]")


def count_wire_bits(sizes, acknowledged):
    """Return the bits of messages over gRPC and TCP, with the acknowledgements of others."""
    packets = sum(math.ceil((size + 140) / 1448) for size in sizes)
    packets += sum(math.ceil((size + 140) / 1448 / 2) for size in acknowledged)
    return 8 * (sum(sizes) + 140 * len(sizes) + 66 * packets)


def list_device_messages(result, bits):
    """Return the sizes of a device's messages in a round, down and up."""
    payload = math.ceil(result.summary["parameters"] * bits / 8)
    return [payload + 110, 12, *[payload + 12] * (STEPS - 1)], [164, *[payload + 19] * STEPS]


GRID = [
    pytest.param(*point, marks=() if number % 8 == 0 else SLOW)
    for number, point in enumerate(
        product([("hier-signsgd", 1), ("hier-sgd", 32)], [8, 120, 2000], [0, 50], [0.1, 2])
    )
]


@pytest.mark.medium
@pytest.mark.parametrize(("algorithm", "kbit", "delay_ms", "gradient_s"), GRID)
def test_the_clock_and_the_plan_follow_the_formula(tmp_path, algorithm, kbit, delay_ms, gradient_s):
    name, bits = algorithm
    link = f"{{up: {kbit}kbit, down: {4 * kbit}kbit, delay: {delay_ms}ms}}"
    links = f"links={{device: {link}, edge: {{delay: {delay_ms}ms}}}}"
    result = run(tmp_path, *TREE, f"algorithm.name={name}", links, f"speeds={{'*': {gradient_s}s}}")
    down, up = list_device_messages(result, bits)
    expected = (
        STEPS * gradient_s
        + (STEPS + 1 + 2) * 2 * delay_ms / 1000
        + count_wire_bits(up, down) / (1000 * kbit)
        + count_wire_bits(down, up) / (4000 * kbit)
        + 0.02  # the CPUs of an edge and the cloud
    )
    assert time_round(result) == pytest.approx((expected, expected), rel=0.01)


@pytest.mark.medium
@pytest.mark.parametrize(
    "sets",
    [
        ["algorithm.name=ef-muon", "hosts={pc: [a-0, a-1, b-0]}"],
        pytest.param(["algorithm.name=dc-hier-signsgd"], marks=SLOW),
        pytest.param(["algorithm.name=ef-fedavg", "algorithm.participation=0.5"], marks=SLOW),
        pytest.param(["algorithm.edge_steps=1", "links.device.loss=0.2"], marks=SLOW),
    ],
)
def test_the_plan_has_the_time_of_the_clock(tmp_path, sets):
    link = "{up: 40kbit, down: 90kbit, delay: 30ms}"
    links = f"links={{device: {link}, edge: {link}}}"
    simulated, planned = time_round(run(tmp_path, *TREE, "speeds={'*': 200ms}", links, *sets))
    assert planned == pytest.approx(simulated, rel=0.01)


@pytest.mark.medium
def test_devices_of_a_host_compute_in_turn_and_use_no_more_energy(tmp_path):
    sets = ["speeds={'*': 1s}", "hosts={pc: [a-0, a-1, b-0]}", "watts={a-*: 2}"]
    result = run(tmp_path, *TREE, *sets)
    assert time_round(result) == pytest.approx((3 * STEPS, 3 * STEPS), rel=0.01)
    assert result.summary["node_costs"]["joules"] == pytest.approx(3 * 2 * ROUNDS * STEPS)


def choose_first(*, devices, **others):
    return [devices[0].name]


@pytest.mark.parametrize(
    ("sets", "gradients"),
    [
        (["algorithm.participation=0.1"], 2 * STEPS),
        pytest.param([f"algorithm.selection={__name__}:choose_first"], 2 * STEPS, marks=SLOW),
        pytest.param(
            ["algorithm.participation=0.4", "algorithm.name=dc-hier-signsgd"],
            4 * (STEPS + 4),
            marks=SLOW,
        ),
    ],
)
def test_a_host_computes_only_for_the_devices_that_take_part(tmp_path, sets, gradients):
    host = "hosts={pc: [a-0, a-1, a-2, b-0, b-1, b-2]}"
    result = run(tmp_path, *TREE, "speeds={'*': 1s}", host, *sets)
    simulated, planned = time_round(result)
    assert simulated == pytest.approx(gradients, rel=0.01)
    if result.config.algorithm.selection is None:
        assert planned == pytest.approx(gradients, rel=0.01)


def test_a_late_edge_has_used_only_the_energy_until_now(tmp_path):
    sets = ["speeds={'*': 1s, b-*: 100x}", "quorum.edges=0.5", "quorum.round_timeout=5"]
    result = run(tmp_path, *TREE, *sets, "watts={b-*: 2}")
    # The three slow devices compute all the time.
    expected = [3 * 2 * seconds for seconds in result.axis("time")]
    assert result.axis("joules") == pytest.approx(expected, rel=0.01)


@pytest.mark.medium
def test_a_slow_device_that_moves_has_lost_no_state(tmp_path, caplog):
    sets = ["speeds={'*': 10ms, b-2: 50x}", "quorum.devices=0.5", "quorum.step_timeout=0.1"]
    run(tmp_path, *TREE, *sets, "algorithm.name=dc-hier-signsgd", "mobility={probability: 1}")
    assert "is late" in caplog.text
    assert "started again" not in caplog.text


def test_energy_is_power_times_busy_time(tmp_path):
    power = ["watts={a-*: 2, a-0: 5}", "radio_watts={b-*: {send: 3, receive: 1}}"]
    links = "links.device={up: 10kbit, down: 20kbit, delay: 1s}"
    result = run(
        tmp_path, *TREE, "algorithm.name=hier-signsgd", "speeds={'*': 500ms}", links, *power
    )
    *_, before, last = (line["node_costs"] for line in result.metrics)
    down, up = list_device_messages(result, 1)
    radio = 3 * (3 * count_wire_bits(up, down) / 10e3 + 1 * count_wire_bits(down, up) / 20e3)
    assert last["radio_joules"] - before["radio_joules"] == pytest.approx(radio, rel=0.01)
    assert last["computing_joules"] == pytest.approx((5 + 2 + 2) * 0.5 * ROUNDS * STEPS)
    assert last["joules"] == pytest.approx(last["computing_joules"] + last["radio_joules"])
    assert (last["metered"], last["estimate"]) == (6, True)
    assert result.summary["node_costs"]["joules"] > last["joules"]  # the last model is received


@pytest.mark.parametrize(
    "sets", [["runtime=memory", "watts={'*': 1}"], ["radio_watts={'*': {send: 1}}"]]
)
def test_power_without_an_effect_is_named(sets):
    (note,) = collect_config_notes(resolve_config(load_config(None, sets)), 0.0)
    assert "watts: ignored" in note


def test_the_plan_names_what_only_a_simulated_run_follows():
    assert describe_plan_gaps(load_config(None)) == []
    (note,) = describe_plan_gaps(load_config(None, ["overlap.rounds=1", "quorum.devices=0.5"]))
    assert note.endswith("quorum, overlap")


@pytest.mark.parametrize(
    ("sets", "word"),
    [
        (["algorithm.selection=mine:choose"], "selection"),
        (["algorithm.participation=0.5", "speeds={a-0: 5x}"], "participation"),
        (["privacy.kind=secure-sum"], "secure-sum"),
        (["evaluate.at=devices"], "on devices"),
    ],
)
def test_the_plan_names_who_and_what_it_cannot_foresee(sets, word):
    (note,) = describe_plan_gaps(load_config(None, [*TREE, *sets]))
    assert note.endswith(word)
