"""What the live page shows, from the events that a view is handed."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from hierfl.cloud.views.base import (
    EdgePresence,
    EdgeProgress,
    Listening,
    RoundEvaluated,
    TrainingStarted,
    Waiting,
)
from hierfl.cloud.views.page import content
from hierfl.cloud.views.page.content import PAYLOAD_KEY, WORST_PREFIX, diff_states
from hierfl.cloud.views.state import (
    MAX_BUFFERED_CHANGES,
    MAX_EVENT_LINES,
    MAX_HISTORY_ROUNDS,
    RunState,
)
from hierfl.config import load_config
from hierfl.records.metrics import Worst
from hierfl.telemetry.progress import DevicesAttached, DeviceStates
from tests.unit.cloud.views.events import CONFIG, FORECAST, evaluated, finished, here, step
from tests.unit.cloud.views.page_client import patched


def states(state: RunState) -> dict[str, str]:
    edges = content.build_current_values(state)["edges"]
    return {node["name"]: node["state"] for edge in edges for node in (edge, *edge["devices"])}


def training(date: Callable[[], float] = lambda: 100.0) -> RunState:
    state = RunState(CONFIG, date=date)
    for event in (
        Listening("127.0.0.1:1"),
        EdgePresence("east", True),
        EdgePresence("west", True),
        here("east"),
        here("west"),
        TrainingStarted(FORECAST),
        step("east", 1, 1),
        step("west", 1, 1),
    ):
        state.handle(event)
    return state


def whole(state: RunState) -> dict[str, Any]:
    return content.build_full_state(state)


def texts(state: RunState) -> list[tuple[str, str]]:
    return [(event["node"], event["text"]) for event in whole(state)["events"]]


def test_nodes_are_missing_then_wait_then_vote() -> None:
    state = RunState(CONFIG)
    assert set(states(state).values()) == {"missing", "unknown"}
    state.handle(Listening("127.0.0.1:1"))
    state.handle(EdgePresence("east", True))
    state.handle(here("east", "east-1"))
    assert states(state) == {
        "east": "waiting",
        "east-0": "waiting",
        "east-1": "missing",
        "east-2": "waiting",
        "west": "missing",
        "west-0": "unknown",
        "west-1": "unknown",
        "west-2": "unknown",
    }
    assert set(states(training()).values()) == {"voting"}


def test_a_node_is_missing_from_its_disconnection_until_it_returns() -> None:
    now = [200.0]
    state = training(lambda: now[0])
    state.handle(here("west", "west-1"))
    assert states(state)["west-1"] == "missing"
    west = content.build_current_values(state)["edges"][1]
    assert [device["since"] for device in west["devices"]] == [None, 200.0, None]
    state.handle(here("west"))
    state.handle(EdgePresence("east", False))
    assert states(state)["west-1"] == "voting"
    assert states(state)["east"] == "missing" and states(state)["east-0"] == "unknown"
    state.handle(EdgePresence("east", True))
    assert texts(state)[-4:] == [
        ("west-1", "is missing"),
        ("west-1", "is back"),
        ("east", "is missing"),
        ("east", "is back"),
    ]


def test_a_device_in_trouble_is_shown_with_its_state_and_the_reason() -> None:
    state = training()
    late = DeviceStates((("west-1", "late", 150.0, "3 steps"), ("stranger", "late", 1.0, "")))
    for _ in range(2):
        state.handle(EdgeProgress("west", late))
    assert states(state)["west-1"] == "late" and states(state)["west-0"] == "voting"
    assert texts(state).count(("west-1", "late: 3 steps")) == 1
    assert "stranger" not in states(state)
    state.handle(EdgeProgress("west", DeviceStates(())))
    assert states(state)["west-1"] == "voting"


def test_the_page_shows_the_metrics_of_each_round() -> None:
    state = training()
    state.handle(evaluated(1, 0.5))
    state.handle(evaluated(2, 0.75))
    rows = whole(state)["history"]
    assert [(row["round"], row["accuracy"]) for row in rows] == [(1, 0.5), (2, 0.75)]
    now = content.build_current_values(state)
    assert rows[-1][PAYLOAD_KEY] == sum(now["bytes"].values())
    assert now["baseline_bytes"] == FORECAST.estimate_float32_bytes(now["bytes"])
    json.dumps(whole(state), allow_nan=False)


def test_the_worst_devices_metric_is_charted_beside_the_overall_metric() -> None:
    state = training()
    judged = replace(evaluated(1, 0.5).metrics, worst=Worst("accuracy", 0.25, "west"))
    state.handle(RoundEvaluated(judged))
    unknown = replace(evaluated(2, 0.5).metrics, worst=Worst("accuracy", None, "west"))
    state.handle(RoundEvaluated(unknown))
    first, second = whole(state)["history"]
    assert first[f"{WORST_PREFIX}accuracy"] == 0.25 and f"{WORST_PREFIX}accuracy" not in second


def test_nodes_that_leave_after_the_end_are_not_missing() -> None:
    state = training()
    position = state.change_count
    state.handle(finished())
    state.handle(EdgePresence("east", False))
    state.update(EdgeProgress("cloud", DeviceStates((("west", "late", 100.0, ""),))))
    state.close()
    changes = state.get_changes_since(position)
    assert changes is not None
    assert [line.text for line in changes] == [f"the run is done; model {'ab' * 6}"]
    assert set(states(state).values()) == {"done"}
    assert not any(event["bad"] for event in whole(state)["events"])


def test_a_run_that_ends_early_says_so() -> None:
    state = training()
    state.close()
    assert texts(state)[-1] == ("cloud", "the run has stopped before its end")
    assert content.build_current_values(state)["phase"] == "stopped"


def test_the_speed_includes_the_pauses_between_rounds() -> None:
    state = training()
    state.handle(step("east", 3, 2))  # at 23.44 steps per second
    state.handle(evaluated(2))  # 8 steps in 1 s
    assert content.build_current_values(state)["steps_per_s"] == 8


def test_rounds_that_a_cloud_does_again_replace_the_first_ones() -> None:
    earlier: list[dict[str, Any]] = [evaluated(round_).metrics.to_json() for round_ in (1, 2, 3)]
    state = RunState(CONFIG)
    state.resume(earlier)
    assert content.build_current_values(state)["round"] == 3
    state.handle(evaluated(3, 0.99))
    rows = whole(state)["history"]
    assert [row["round"] for row in rows] == [1, 2, 3]
    assert rows[-1]["accuracy"] == 0.99


@pytest.mark.medium
def test_buffered_changes_are_limited_and_a_slow_reader_notices() -> None:
    state = training()
    for number in range(MAX_BUFFERED_CHANGES + 1):
        state.handle(Waiting(f"line {number}"))
    assert len(whole(state)["events"]) == MAX_EVENT_LINES
    assert state.get_changes_since(0) is None
    assert state.get_changes_since(state.change_count) == []
    recent = state.get_changes_since(state.change_count - 2)
    assert recent is not None
    assert [line.text for line in recent] == [
        f"line {MAX_BUFFERED_CHANGES - 1}",
        f"line {MAX_BUFFERED_CHANGES}",
    ]
    for round_ in range(1, 2 * MAX_HISTORY_ROUNDS):
        state.handle(evaluated(round_))
    rows = whole(state)["history"]
    assert len(rows) <= MAX_HISTORY_ROUNDS and rows[-1]["round"] == 2 * MAX_HISTORY_ROUNDS - 1


@pytest.mark.medium
def test_evaluated_rounds_are_kept_before_others() -> None:
    state = RunState(CONFIG)
    for round_ in range(1, 2 * MAX_HISTORY_ROUNDS):
        metrics = evaluated(round_).metrics
        metric_values = {} if round_ % 10 else metrics.figures
        state.handle(RoundEvaluated(replace(metrics, figures=metric_values)))
    rows = [row["round"] for row in whole(state)["history"] if "loss" in row]
    assert rows == [*range(10, 2 * MAX_HISTORY_ROUNDS, 10)]


def test_regions_are_shown_between_the_cloud_and_their_edges() -> None:
    below = "[{name: a, devices: 1}, {name: b, devices: 1}]"
    config = load_config(None, [f"edges=[{{name: north, edges: {below}}}]"])
    state = RunState(config, date=lambda: 5.0)
    state.handle(EdgePresence("north", False))
    now = content.build_current_values(state)
    assert now["regions"] == [
        {"name": "north", "parent": "cloud", "state": "missing", "since": 5.0}
    ]
    assert [(edge["name"], edge["parent"]) for edge in now["edges"]] == [
        ("a", "north"),
        ("b", "north"),
    ]
    state.handle(EdgePresence("north", True))
    assert content.build_current_values(state)["regions"][0]["state"] == "waiting"


def test_of_devices_that_may_leave_only_those_that_have_joined_are_shown() -> None:
    state = RunState(load_config(None, ["edges=[{name: e, devices: 3, least: 1}]"]))
    assert content.build_current_values(state)["edges"][0]["devices"] == []
    for missing in (("e-0", "e-2"), ("e-0", "e-1", "e-2")):
        state.handle(EdgeProgress("e", DevicesAttached(3 - len(missing), 3, missing)))
    assert [
        device["name"] for device in content.build_current_values(state)["edges"][0]["devices"]
    ] == ["e-1"]


def test_a_browser_that_gets_only_changes_has_the_same_state() -> None:
    state = RunState(CONFIG)
    shown = json.loads(json.dumps(content.build_current_values(state)))
    largest = 0
    for event in (
        Listening("127.0.0.1:1"),
        EdgePresence("east", True),
        here("east", "east-1"),
        EdgePresence("west", True),
        here("east"),
        here("west"),
        TrainingStarted(FORECAST),
        step("east", 1, 1),
        step("west", 1, 1),
        evaluated(1),
        here("west", "west-2"),
        finished(),
    ):
        state.handle(event)
        now = json.dumps(content.build_current_values(state))
        changes = json.dumps(diff_states(shown, json.loads(now)))
        shown = patched(shown, json.loads(changes))
        assert shown == json.loads(now)
        largest = max(largest, len(changes))
    assert diff_states(shown, shown) == {} and largest < len(now)


@pytest.mark.parametrize("before", [{"a": 1, "b": 2}, {"a": [1, 2, 3]}, {"a": []}, [], None])
@pytest.mark.parametrize("after", [{"a": 1}, {"a": [1]}, {"a": [None, {}]}, {}, [[]], None])
def test_a_difference_also_removes_keys_and_items(before: Any, after: Any) -> None:
    assert patched(before, diff_states(before, after)) == after
