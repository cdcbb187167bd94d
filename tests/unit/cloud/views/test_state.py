"""What is known of a run and its nodes, from the events."""

from __future__ import annotations

import threading

import pytest

from hierfl.cloud.views.base import EdgePresence, EdgeProgress, TrainingStarted
from hierfl.cloud.views.state import RunState
from hierfl.config import load_config
from hierfl.telemetry.presence import ChildPresence
from hierfl.telemetry.progress import DevicesAttached, DeviceStates, StepDone
from tests.unit.cloud.views.events import CONFIG, FORECAST, evaluated, here, step


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def test_the_share_follows_the_steps_of_all_edges(clock: Clock) -> None:
    state = RunState(CONFIG, clock=clock)
    assert state.progress_fraction == 0
    state.handle(TrainingStarted(FORECAST))
    clock.now += 6
    assert state.remaining_s is None
    state.handle(step("east", 3, 2))  # 10 of its 40 steps
    state.handle(step("west", 1, 2))
    assert state.progress_fraction == 12 / 80
    assert state.seconds == 6
    assert state.remaining_s == pytest.approx(6 * 68 / 12)
    assert state.round == 3
    for edge in ("east", "west"):
        state.handle(step(edge, 10, 4))
    assert (state.progress_fraction, state.remaining_s) == (1.0, None)
    state.stop_clock()
    clock.now += 1
    assert state.seconds == 6


def test_the_time_left_of_a_resumed_run_includes_the_time_before(clock: Clock) -> None:
    state = RunState(CONFIG, clock=clock)
    state.handle(TrainingStarted(FORECAST, earlier=30.0))
    clock.now += 6
    for edge in ("east", "west"):
        state.handle(step(edge, 9, 4))
    assert state.seconds == 36
    assert state.remaining_s == pytest.approx(4)


def test_the_time_left_includes_evaluations_that_come_after_the_training(clock: Clock) -> None:
    state = RunState(CONFIG, clock=clock)
    state.handle(TrainingStarted(FORECAST))
    clock.now += 4
    state.handle(evaluated(1))
    clock.now += 16
    for edge in ("east", "west"):
        state.handle(step(edge, 9, 4))
    assert state.remaining_s == pytest.approx(20 / 9)
    state.handle(evaluated(5))
    assert state.remaining_s == pytest.approx(20)
    clock.now += 10
    for edge in ("east", "west"):
        state.handle(step(edge, 10, 4))
    assert state.remaining_s == pytest.approx(10)
    state.handle(evaluated(10))
    assert state.remaining_s is None


def test_no_news_is_lost_between_threads() -> None:
    state = RunState(CONFIG)
    state.handle(TrainingStarted(FORECAST))
    begin = threading.Barrier(3)

    def tell(events: list[EdgeProgress]) -> None:
        begin.wait()
        for event in events:
            state.handle(event)

    steps = [step("east", t, s) for t in range(1, 11) for s in range(1, 5)] * 20
    there = [here("east", *NAMES[n % 4 :]) for n in range(800)]
    threads = [threading.Thread(target=tell, args=(events,)) for events in (steps, there)]
    for thread in threads:
        thread.start()
    begin.wait()
    while any(thread.is_alive() for thread in threads):
        assert 0 <= state.progress_fraction <= 0.5
    east = state.edges[0]
    assert east.last_step is not None
    assert (east.last_step.round, east.last_step.step, east.connected_children) == (10, 4, 3)


NAMES = CONFIG.tree.clusters["east"]


def state_of(edges: str, clock: Clock) -> RunState:
    return RunState(load_config(None, [f"edges={edges}"]), date=clock)


def test_how_devices_are_and_since_when(clock: Clock) -> None:
    state = state_of("[{name: e, devices: [a, b]}]", clock)
    a, b = state.nodes["e"].children
    assert (a.state, b.state) == (None, None)
    state.handle(EdgeProgress("e", DevicesAttached(1, 2, ("b",))))
    assert (a.has_joined, b.has_joined) == (True, False)
    clock.now = 120.0
    state.handle(EdgeProgress("e", DevicesAttached(2, 2, ())))
    states = (("a", "late", 115.0, ""), ("x", "late", 1.0, ""), ("b", "no state", 1.0, ""))
    state.handle(EdgeProgress("e", DeviceStates(states)))
    assert a.state == ChildPresence("a", "late", 115.0)
    assert b.state == ChildPresence("b", "attached", 120.0)
    state.handle(EdgeProgress("e", DeviceStates(())))
    assert a.state == ChildPresence("a", "attached", 100.0)


def test_devices_that_may_leave_are_unknown_until_they_join(clock: Clock) -> None:
    state = state_of("[{name: e, devices: 3, least: 1}]", clock)
    edge = state.nodes["e"]
    state.handle(EdgeProgress("e", DevicesAttached(1, 3, ("e-0", "e-2"))))
    assert (edge.connected_children, edge.too_few_since) == (1, None)
    clock.now = 106.0
    state.handle(EdgeProgress("e", DevicesAttached(0, 3, ("e-0", "e-1", "e-2"))))
    assert (edge.connected_children, edge.too_few_since) == (0, 106.0)
    assert [child.state for child in edge.children] == [
        None,
        ChildPresence("e-1", "missing", 106.0),
        None,
    ]


def test_a_site_that_cannot_join_is_missing_though_it_is_not_needed(clock: Clock) -> None:
    config = load_config(
        None, ["cloud.least=1", "edges=[{name: a, devices: 1}, {name: b, devices: 1}]"]
    )
    state = RunState(config, date=lambda: clock.now)
    state.handle(EdgeProgress("cloud", DevicesAttached(1, 2, ("b",))))
    assert state.nodes["b"].state == ChildPresence("b", "missing", 100.0)
    assert state.nodes["cloud"].too_few_since is None


def test_a_refused_duplicate_does_not_hide_the_connected_node(clock: Clock) -> None:
    state = state_of("[{name: e, devices: 1}]", clock)
    state.handle(EdgeProgress("e", DevicesAttached(1, 1, ())))
    why = "refused 10.0.0.9: e-0 is already connected, from 10.0.0.7"
    state.handle(EdgeProgress("e", DeviceStates((("e-0", "attached", 107.0, why),))))
    assert state.nodes["e-0"].state == ChildPresence("e-0", "attached", 100.0, why)
    assert state.lines[-1].text == why


def test_nothing_below_a_missing_region_is_reachable() -> None:
    config = load_config(None, ["edges=[{name: r, edges: [{name: e, devices: 1}]}]"])
    state = RunState(config)
    assert state.nodes["e"].is_reachable is None
    for attached in (True, False):
        state.handle(EdgePresence("e", True))
        state.handle(EdgePresence("r", attached))
        assert state.nodes["e"].is_reachable is attached


def test_the_first_report_of_a_node_is_not_logged_as_an_event(clock: Clock) -> None:
    for least in ("", ", least: 1"):
        state = state_of(f"[{{name: e, devices: 3{least}}}]", clock)
        state.handle(TrainingStarted(FORECAST))
        state.handle(EdgePresence("e", True))
        state.handle(EdgeProgress("e", DevicesAttached(2, 3, ("e-2",))))
        assert [line.node for line in state.lines] == ["cloud"]
        state.handle(EdgeProgress("e", DevicesAttached(3, 3, ())))
        assert [line.text for line in state.lines][1:] == ["is here"]


def test_nodes_that_leave_after_the_end_are_not_missing() -> None:
    state = RunState(CONFIG)
    state.handle(EdgePresence("east", True))
    state.stop_clock()
    state.handle(EdgePresence("east", False))
    assert state.nodes["east"].is_connected


def report_payload(state: RunState, edge: str, payload: int) -> None:
    state.handle(EdgeProgress(edge, StepDone(1, 1, 1.0, 3, payload)))


def test_payload_counts_before_its_round_is_evaluated_and_never_twice() -> None:
    state = RunState(CONFIG)
    line = evaluated(1)
    in_line = line.metrics.bytes["device_up"] + line.metrics.bytes["device_down"]
    report_payload(state, "east", in_line)
    report_payload(state, "west", 500)
    assert state.recent_payload == in_line + 500
    state.handle(line)
    assert state.recent_payload == 500
    state.handle(evaluated(2))  # an edge's report may be dropped
    assert state.recent_payload == 0


def test_an_edge_that_goes_back_to_its_checkpoint_counts_no_payload_twice() -> None:
    state = RunState(CONFIG)
    for payload in (400, 900, 800, 1200):
        report_payload(state, "east", payload)
    assert state.nodes["east"].payload == state.recent_payload == 1200


def test_the_payload_of_a_resumed_run_grows_with_the_steps() -> None:
    state = RunState(CONFIG)
    state.resume([{"round": 1, "bytes": {"device_up": 600, "device_down": 400}}])
    report_payload(state, "east", 1070)
    assert (state.nodes["east"].payload, state.recent_payload) == (1070, 70)
