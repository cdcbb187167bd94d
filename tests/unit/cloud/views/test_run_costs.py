"""The cloud adds up the nodes' watts, and shows their figures."""

from __future__ import annotations

import pytest

from hierfl.cloud.exporters.metric_definitions import collect_exported_metrics
from hierfl.cloud.views.base import TrainingStarted
from hierfl.cloud.views.page import content
from hierfl.cloud.views.state import RunState
from hierfl.runs.costs import MAX_NODES_PER_LINE, RunCosts
from hierfl.telemetry.progress import COSTS_STALE_AFTER_S
from tests.unit.cloud.views.events import CONFIG, FORECAST, costing


def test_energy_is_the_integral_of_the_watts_of_nodes_that_report() -> None:
    costs = RunCosts()
    costs.record_costs({"old": {"answer_s": 1.0}}, 1.0)
    assert costs.summarize_energy(1.0) == {}
    costs.record_costs({"a": {"watts": 5.0, "source": "meter"}}, 2.0)
    costs.record_costs({"a": {"watts": 1.0, "source": "meter"}}, 4.0)
    assert costs.summarize_energy(5.0) == {"joules": 21.0, "metered": 1, "estimate": False}
    costs.record_costs({"late": {"watts": 2.0, "source": "estimate"}}, 100.0)
    assert costs.summarize_energy(101.0) == {
        "joules": 22 + COSTS_STALE_AFTER_S,
        "metered": 2,
        "estimate": True,
        "gaps": {"a": 97},
    }
    assert [*costs.get_recent_costs(101.0)] == ["late"]


def report_plug(missed: range, instead: dict | None) -> RunCosts:
    """Report a 5 W plug every 2 s for a minute; at the `missed` seconds, `instead` or nothing."""
    costs = RunCosts({"a": "plug"})
    for now in range(2, 61, 2):
        cost = instead if now in missed else {"watts": 5.0, "source": "meter"}
        if cost is not None:
            costs.record_costs({"a": cost}, now)
    return costs


NO_READINGS = [None, {"cpu": 0.5}, {"watts": 0.1, "source": "estimate"}]


@pytest.mark.parametrize("instead", NO_READINGS)
def test_a_short_gap_is_bridged(instead: dict | None) -> None:
    energy = report_plug(range(10, 16), instead).summarize_energy(60)
    assert energy == {"joules": 300, "metered": 1, "estimate": False}


@pytest.mark.parametrize(
    ("missed", "instead"),
    [*((range(12, 40), reading) for reading in NO_READINGS), (range(30), {}), (range(32, 61), {})],
)
def test_a_long_gap_is_filled_and_marked(missed: range, instead: dict | None) -> None:
    energy = report_plug(missed, instead).summarize_energy(60)
    assert energy == {"joules": 300, "metered": 1, "estimate": True, "gaps": {"a": 30}}


def test_a_first_reading_does_not_repeat_the_time_of_estimates() -> None:
    costs = report_plug(range(30), {"watts": 1.0, "source": "estimate"})
    assert costs.summarize_energy(60) == {"joules": 30 + 150, "metered": 1, "estimate": True}


def test_a_meter_without_any_reading_is_named() -> None:
    costs = report_plug(range(61), {})
    costs.record_costs({"b": {"watts": 1.0, "source": "pmic"}, "c": {}}, 60)
    assert costs.summarize_energy(60)["unread"] == ["a"]


def test_gaps_outlast_a_restart() -> None:
    costs = RunCosts()
    costs.restore_energy([{"node_costs": report_plug(range(30), {}).pop_line_fields(60)}])
    assert costs.summarize_energy(60)["gaps"] == {"a": 30}


def test_a_resumed_run_goes_on_from_its_energy() -> None:
    costs = RunCosts()
    costs.restore_energy([{"node_costs": {"joules": 70.0, "metered": 1, "estimate": True}}, {}])
    costs.start_training(50.0)
    costs.record_costs({"a": {"watts": 5.0, "source": "meter"}}, 52.0)
    assert costs.summarize_energy(52.0) == {"joules": 80.0, "metered": 1, "estimate": True}


def test_lines_are_short_and_have_all_nodes_in_turn() -> None:
    costs, written = RunCosts(), list[str]()
    nodes = {f"pi-{i}": {"cpu": 0.5} for i in range(2 * MAX_NODES_PER_LINE)}
    for now in (1.0, 2.0):
        costs.record_costs(nodes, now)
        written += costs.pop_line_fields(now)["nodes"]
    assert written == [*nodes]


def test_the_page_and_prometheus_have_the_node_metrics() -> None:
    now = [10.0]
    state = RunState(CONFIG, clock=lambda: now[0])
    state.handle(TrainingStarted(FORECAST))
    now[0] += 3
    state.handle(costing("east", "east-0"))
    text = "cpu 50%, 300 MB, 81 C, throttled (heat), answers in 40 ms, 4 W (estimate)"
    shown = content.build_current_values(state)
    assert (shown["costs"], shown["energy"]) == ([["east-0", text]], "12 J by 1 node (estimate)")
    found = {figure.name: figure.value for figure in collect_exported_metrics(state)}
    assert found["hierfl_node_throttled"] == {"east-0": 1} and found["hierfl_node_watts"]
    assert (found["hierfl_energy_joules"], found["hierfl_energy_estimated"]) == (12, 1)


def test_the_estimates_of_phases_replace_those_of_late_reports() -> None:
    costs = RunCosts()
    idle = {"pi": {"watts": 0.5, "source": "estimate"}}
    busy = {"pi": {"watts": 4.0, "source": "estimate"}}
    costs.record_phase(busy, 1.0, 1.0)
    for second in (2, 3, 4):
        costs.record_costs(idle, second - 0.5)
        costs.record_phase(busy, 1.0, second)
        assert costs.summarize_energy(second) == {
            "joules": 4 * second,
            "metered": 1,
            "estimate": True,
        }


def test_a_line_with_joules_has_nodes_and_no_less_energy_than_the_line_before() -> None:
    costs = RunCosts()
    assert costs.pop_line_fields(0.0) == {}
    costs.record_phase({"pi": {"watts": 4.0, "source": "estimate"}}, 1.0, 1.0)
    assert costs.pop_line_fields(1.0) == {"joules": 4, "metered": 1, "estimate": True, "nodes": {}}
    costs.record_costs({"pi": {"watts": 9.0, "source": "estimate"}}, 1.0)
    before = costs.pop_line_fields(2.0)["joules"]
    costs.record_phase({"pi": {"watts": 1.0, "source": "estimate"}}, 2.0, 3.0)
    assert costs.summarize_energy(3.0)["joules"] < before == costs.pop_line_fields(3.0)["joules"]
