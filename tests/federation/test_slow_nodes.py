"""A node that the quorum does not need sets the pace of no wait, and the results name it."""

from __future__ import annotations

import pytest

from hierfl.cloud.views.base import RunFinished, View
from hierfl.cloud.views.summary import format_summary_lines
from hierfl.config import load_config, read_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.deploy.replay.main import replay_run
from hierfl.planning.plan import resolve_config
from hierfl.runs.results import load_run_result
from hierfl.runs.status import format_status, read_status
from hierfl.units import format_bytes

ROUNDS = 24
SETTLED = 8
"""The rounds after which parents have learnt who is slow."""

TINY = (
    "runtime=memory",
    "data.dataset=tests.support.samples.tiny:load",
    "model=linear",
    f"algorithm.rounds={ROUNDS}",
    "algorithm.edge_steps=1",
)
ONE_EDGE = ["edges=[{name: a, devices: 3}]", "quorum.devices=0.6"]
TWO_EDGES = ["edges=[{name: a, devices: 2}, {name: b, devices: 1}]", "quorum.edges=0.5"]
REGION = [
    "edges=[{name: r, rounds: 2, edges: [{name: a, devices: 2}, {name: b, devices: 1}]}]",
    "quorum.edges=0.5",
]
EQUAL = "speeds={'*': 100ms}"


def run(folder, *settings):
    folder.mkdir(exist_ok=True)
    run_in_memory(resolve_config(load_config(None, [*TINY, *settings])), folder, View())
    return load_run_result(folder)


def measure_round_s(result):
    times = result.axis("time")
    return (times[-1] - times[SETTLED]) / (len(times) - 1 - SETTLED)


SLOW_DEVICE = "speeds={'*': 100ms, a-2: 2s}"
SLOW_EDGE = "speeds={'*': 100ms, b-0: 2s}"
LINKS = "links.device.delay=20ms"
CASES = {
    "one step": (ONE_EDGE, SLOW_DEVICE),
    "edge": (TWO_EDGES, SLOW_EDGE),
    "opening": ([*ONE_EDGE, "algorithm.name=dc-hier-signsgd"], SLOW_DEVICE),
    "device's link": ([*ONE_EDGE, LINKS], "links.nodes={a-2: {delay: 1s}}"),
    "two steps": ([*ONE_EDGE, "algorithm.edge_steps=2"], SLOW_DEVICE),
    "ten steps": ([*ONE_EDGE, "algorithm.edge_steps=10", LINKS], SLOW_DEVICE),
    "evaluation": ([*ONE_EDGE, "evaluate.at=devices", "data.validation=0.2"], SLOW_DEVICE),
    "secure sum": (
        ["edges=[{name: a, devices: 4}]", "quorum.devices=0.7", "privacy.kind=secure-sum"],
        SLOW_DEVICE,
    ),
    "minimum": (
        ["edges=[{name: a, devices: 3, min_devices: 2}]", "quorum.devices=0.1"],
        SLOW_DEVICE,
    ),
    "edge's link": (TWO_EDGES, "links.nodes={b: {delay: 2s}}"),
    "edge's opening": ([*TWO_EDGES, "algorithm.name=dc-hier-signsgd"], SLOW_EDGE),
    "edge beyond a timeout": ([*TWO_EDGES, "quorum.round_timeout=1"], SLOW_EDGE),
    "edge within a timeout": (
        [*TWO_EDGES, "quorum.round_timeout=60", "quorum.wait_for_slow_edges=false"],
        SLOW_EDGE,
    ),
    "edge that overlaps": ([*TWO_EDGES, "overlap.rounds=1"], SLOW_EDGE),
    "edge beyond min_edges": ([*TWO_EDGES, "cloud.min_edges=1"], SLOW_EDGE),
    "failover in a region": ([*REGION, "failover={}", "edges.0.min_edges=1"], SLOW_EDGE),
    "failover and a minimum": ([*ONE_EDGE, "failover={}", "edges.0.min_devices=2"], SLOW_DEVICE),
    "edge of a region": (REGION, SLOW_EDGE),
    "overlap": ([*ONE_EDGE, "overlap.rounds=1"], SLOW_DEVICE),
}
QUICK = ("one step", "edge", "opening", "device's link")


@pytest.mark.medium
@pytest.mark.parametrize(
    "case", [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in CASES]
)
def test_a_round_takes_as_long_as_without_the_slow_node(tmp_path, case):
    settings, slowness = CASES[case]
    usual = run(tmp_path / "usual", *settings, EQUAL)
    slow = run(tmp_path / "slow", *settings, EQUAL, slowness)
    assert measure_round_s(slow) <= 1.2 * measure_round_s(usual)
    assert "missed_rounds" not in usual.summary, "nodes of equal speed all take part"


@pytest.mark.medium
@pytest.mark.parametrize("tree", [TWO_EDGES, REGION], ids=["cloud", "region"])
def test_an_edge_that_reports_within_a_given_round_timeout_counts(tmp_path, tree):
    result = run(tmp_path, *tree, SLOW_EDGE, "quorum.round_timeout=3", "algorithm.rounds=3")
    assert "missed_rounds" not in result.summary


@pytest.mark.medium
@pytest.mark.parametrize("slowness", [SLOW_DEVICE, "links.nodes={a-2: {delay: 300ms}}"])
def test_with_wait_for_slow_devices_all_count_that_answer_within_the_timeout(tmp_path, slowness):
    waits = [*ONE_EDGE, EQUAL, slowness, "quorum.wait_for_slow_devices=true", "algorithm.rounds=8"]
    assert "missed_rounds" not in run(tmp_path / "in time", *waits).summary
    late = run(tmp_path / "late", *waits, "quorum.step_timeout=0.5")
    assert late.summary["missed_rounds"] == {"a-2": 8}


@pytest.mark.parametrize("waits", [False, True])
def test_stored_and_sent_configurations_keep_the_deadline_of_rounds(waits):
    config = load_config(None, ["quorum.round_timeout=600"] if waits else [])
    for text in (config.to_yaml(), config.to_node_yaml()):
        assert read_config(text).quorum.wait_for_slow_edges is waits


@pytest.mark.medium
def test_a_device_whose_votes_never_counted_has_its_share_of_the_bytes(tmp_path):
    summaries = []

    class SummaryView(View):
        def handle(self, event):
            summaries.extend([event.summary] if isinstance(event, RunFinished) else [])

    config = load_config(None, [*TINY, *ONE_EDGE, SLOW_DEVICE, "algorithm.rounds=4"])
    run_in_memory(resolve_config(config), tmp_path, SummaryView())
    (summary,) = summaries
    share = (summary.network_bytes["device_up"] + summary.network_bytes["device_down"]) // 3
    assert (summary.devices, summary.connected_devices) == (2, 3)
    assert f" {format_bytes(share)} for each device" in str(
        [*format_summary_lines(summary, tmp_path)]
    )


@pytest.mark.medium
def test_the_results_name_a_device_whose_votes_never_counted(tmp_path):
    result = run(tmp_path, *ONE_EDGE, SLOW_DEVICE, "algorithm.rounds=4")
    assert [line["absent"] for line in result.metrics] == [["a-2"]] * 4
    assert (result.summary["devices"], result.summary["missed_rounds"]) == (2, {"a-2": 4})
    assert "absent: a-2 in 4 of 4 rounds" in format_status(read_status(tmp_path))


@pytest.mark.medium
def test_the_results_name_an_edge_below_a_region_with_its_devices(tmp_path):
    summary = run(tmp_path, *REGION, SLOW_EDGE, "algorithm.rounds=3").summary
    assert (summary["edges"], summary["devices"]) == (1, 2)
    assert summary["absences"] == "absent: b with its 1 device in 3 of 3 rounds"


@pytest.mark.medium
def test_devices_that_are_not_sampled_are_not_absent(tmp_path):
    settings = ["edges=[{name: a, devices: 4}]", "algorithm.participation=0.5"]
    assert "missed_rounds" not in run(tmp_path, *settings, "algorithm.rounds=3").summary


@pytest.mark.medium
def test_minimums_do_not_change_a_run_without_faults(tmp_path):
    plain = ["edges=[{name: a, devices: 2}, {name: b, devices: 1}]", "algorithm.rounds=2"]
    minimums = ["edges.0.min_devices=1", "cloud.min_edges=1"]
    first = run(tmp_path / "plain", *plain)
    second = run(tmp_path / "minimums", *plain, *minimums)
    assert first.summary["model_sha256"] == second.summary["model_sha256"]


@pytest.mark.medium
@pytest.mark.parametrize("algorithm", ["hier-signsgd", "ef-lion", "ef-muon"])
@pytest.mark.parametrize("steps", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_device_that_was_slow_for_a_while_votes_again(
    tmp_path, monkeypatch, capsys, algorithm, steps
):
    from hierfl.deploy.launcher.simulation import FederationSimulation

    def track_gradient_time(simulation, name, device):
        def get_seconds():
            gradients = device.replica.gradient_count
            return 0.1 * gradients + (0.9 * steps if name == "a-2" and gradients >= 4 else 0)

        simulation.node_clocks[name].get_gradient_seconds = get_seconds

    monkeypatch.setattr(FederationSimulation, "track_gradient_time", track_gradient_time)
    settings = [f"algorithm.name={algorithm}", f"algorithm.edge_steps={steps}"]
    result = run(tmp_path, *ONE_EDGE, EQUAL, "links.device.delay=5ms", *settings)
    assert 1 < result.summary["missed_rounds"]["a-2"] < ROUNDS / 2
    assert result.metrics[-1]["quorum"] == {"a": 3}
    assert result.summary["faults"]["lost"] == 0, "it catches up without the whole model"
    replay_run(result.config, tmp_path)
    assert "the same bits" in capsys.readouterr().out
