"""The parent's state machine, driven by hand with the default timeouts."""

from __future__ import annotations

import math

import pytest

from hierfl.config import load_config
from hierfl.membership import events
from hierfl.membership.deadlines import ParentDeadlines
from hierfl.membership.parent import ChildWait, ParentMembership, ParentPhase
from hierfl.membership.policy import MembershipPolicy, StartPolicy
from hierfl.membership.states import MemberStanding

FAILOVER = "failover={after: 10}"


def make_machine(parent, *settings, gathers=False):
    config = load_config(None, [*settings])
    children = config.tree.children[parent]
    machine = ParentMembership(children, MembershipPolicy.from_config(config, parent))
    if gathers:
        start = StartPolicy.from_topology(config, parent, None, is_launched=False)
        play(machine, 0, events.GatheringBegan(start))
    else:
        play(machine, 0, events.AdmissionChanged(True), *map(events.ChildConnected, children))
        play(machine, 0, events.RunBegan(children))
    return machine


def play(machine, now, *happened):
    return [
        action for event in (*happened, events.ClockTick()) for action in machine.handle(event, now)
    ]


def test_with_failover_a_run_begins_half_a_minute_after_the_last_arrival():
    edge = make_machine("east", FAILOVER, gathers=True)
    assert edge.find_next_deadline(0) == 600
    play(edge, 100, events.ChildEnrolled("east-0"))
    play(edge, 120, events.ChildEnrolled("east-1"))
    play(edge, 125, events.ChildWithdrew("east-1"))
    play(edge, 130, events.ChildEnrolled("east-1"))
    assert edge.list_waits(130) == [ChildWait("east-2", 150)]
    play(edge, 150)
    assert edge.phase is ParentPhase.IDLE


def test_a_device_that_is_loading_its_data_is_waited_for():
    edge = make_machine("east", FAILOVER, gathers=True)
    play(edge, 5, events.ChildEnrolled("east-0"), events.ChildPreparing("east-1"))
    assert edge.list_waits(200) == [ChildWait("east-1", 605, "is loading its data")]


@pytest.mark.parametrize(("missing", "deadline"), [(1, 630), (3, 40)])
def test_the_cloud_outwaits_an_edge_only_if_that_edge_can_begin(missing, deadline):
    cloud = make_machine("cloud", FAILOVER, gathers=True)
    play(cloud, 10, events.ChildEnrolled("west"))
    off = frozenset(f"east-{i}" for i in range(missing))
    play(cloud, 20, events.ChildPreparing("east"), events.ReportedMissing("east", off))
    assert cloud.find_next_deadline(20) == deadline


@pytest.mark.parametrize("more", [[], ["repeat={every: 24h}"], ["quorum.round_timeout=5"]])
def test_the_limits_of_an_edge_expire_before_those_of_the_cloud(more):
    config = load_config(None, [FAILOVER, "edges.0.min_devices=1", *more])
    edge, cloud = (ParentDeadlines.from_config(config, name) for name in ("east", "cloud"))
    assert edge.start < cloud.preparation
    assert edge.grace < cloud.grace
    assert edge.reconnection < cloud.reconnection


def test_an_edge_without_enough_devices_is_released_after_a_heartbeat():
    cloud = make_machine("cloud", "edges.0.min_devices=2", "cloud.min_edges=1")
    play(cloud, 1, events.ReportedMissing("west", frozenset()))
    for edge in ("east", "west"):
        play(cloud, 50, events.ReportedMissing(edge, frozenset([f"{edge}-0"])))
    assert cloud.list_waits(59) == [ChildWait("west", 60)]
    play(cloud, 60)
    assert [member.standing for member in cloud.members.values()] == [
        MemberStanding.AWAITED,
        MemberStanding.RELEASED,
    ]
    assert (cloud.list_waits(60), cloud.list_spared_children(60)) == ([], ["west"])
    play(cloud, 70, events.ReportedMissing("west", frozenset()), events.ChildAnswered("west"))
    assert (cloud.quorum, cloud.find_next_deadline(70)) == (2, math.inf)


def test_a_lost_edge_is_dismissed_as_soon_as_its_devices_are_elsewhere():
    cloud = make_machine("cloud", FAILOVER)
    play(cloud, 5, events.DevicesPlaced(2, {"east": ["east-0"]}), events.ChildDisconnected("east"))
    assert cloud.find_next_deadline(5) == 25
    actions = play(cloud, 16, events.ReportedDevices("west", frozenset(["east-0"])))
    assert events.WithdrawRequests("east") in actions


@pytest.mark.parametrize("settings", [[], [FAILOVER]])
def test_a_crashing_edge_is_named_and_if_possible_suspended(settings):
    cloud = make_machine("cloud", *settings)
    crash = [
        kind("east")
        for kind in (events.ChildDisconnected, events.ChildRestarted, events.ChildConnected)
    ]
    play(cloud, 1, *crash, *crash, events.RoundClosed(["east"]), *crash)
    assert cloud.list_waits(1) == []
    play(cloud, 2, *crash)
    assert "started again 2 times" in cloud.list_waits(2)[0].remark
    play(cloud, 3, crash[0])
    assert bool(cloud.explain_suspension(cloud.members["east"], 62)) == bool(settings)
    assert not cloud.explain_suspension(cloud.members["east"], 63)


def test_a_device_that_came_after_the_best_round_lacks_that_model():
    edge = make_machine("east")
    for name, rounds in {"east-0": (1, 2, 3), "east-1": (3,)}.items():
        play(edge, 1, *(events.BaseAcknowledged(name, round_) for round_ in rounds))
    play(edge, 1, events.ChildDisconnected("east-2"))
    assert edge.list_children_without_model(3, 5) == ["east-2"]
    assert edge.list_children_without_model(2, 50) == ["east-1"]


def test_a_device_with_the_best_model_that_may_miss_the_goodbye_is_offered_it():
    edge = make_machine("east")
    for name, last in {"east-0": 3, "east-1": 2, "east-2": 3}.items():
        play(edge, 1, *(events.BaseAcknowledged(name, round_) for round_ in range(1, last + 1)))
    play(edge, 1, events.BaseChosen(3, "final", True), events.ChildDisconnected("east-2"))
    assert edge.list_children_without_model(2, 5) == ["east-1", "east-2"]


def test_with_a_quorum_a_lost_edge_is_waited_for_a_minute():
    cloud = make_machine("cloud", "quorum.edges=0.5")
    play(cloud, 100, events.ChildDisconnected("east"))
    assert cloud.list_waits(100) == [ChildWait("east", 160)]
    play(cloud, 101, events.ReplyMissed("east"))
    assert not cloud.list_waits(101)
    play(cloud, 160)
    assert cloud.members["east"].standing is MemberStanding.RELEASED


@pytest.mark.parametrize(
    ("base", "verified"),
    [((2, "b", False), 2), ((3, "c", True), 2), ((2, "other", False), 0), ((3, "c", False), 0)],
)
def test_a_hash_vouches_for_a_child_until_the_model_is_replaced(base, verified):
    edge = make_machine("east")
    play(edge, 1, events.BaseChosen(2, "b", True), events.BaseAcknowledged("east-0", 2))
    play(edge, 2, events.BaseChosen(*base))
    assert edge.members["east-0"].verified_round == verified


def test_failed_devices_are_dismissed_until_none_is_left_that_could_work():
    edge = make_machine("east", FAILOVER)
    play(edge, 1, events.RoundOpened([*edge.members], 1))
    play(edge, 2, *(events.ChildFailed(name, "disk full") for name in edge.members))
    assert [member.in_round for member in edge.members.values()] == [False, False, True]
    play(edge, 3, events.RoundOpened([*edge.members], 1), events.RoundClosed(["east-1"]))
    assert [member.failure for member in edge.members.values()] == ["disk full", "", "disk full"]


def test_a_failed_device_is_dismissed_while_the_others_are_only_off():
    edge = make_machine("east", FAILOVER)
    play(edge, 1, events.RoundOpened(["east-0"], 1), events.ChildFailed("east-0", "disk full"))
    assert not edge.members["east-0"].in_round


def test_the_first_round_waits_briefly_for_a_device_that_has_found_another_edge_first():
    cloud = make_machine("cloud", "failover={after: 1}")
    device = frozenset(["east-0"])
    play(
        cloud, 1, events.DevicesPlaced(1, {"east": device}), events.ReportedDevices("west", device)
    )
    assert cloud.is_settling(9) and not cloud.is_settling(10)
    play(cloud, 2, events.ReportedDevices("east", device))
    assert not cloud.is_settling(2)


UNATTENDED = (
    "repeat={every: 24h}",
    "quorum={devices: 0.6, step_timeout: 10, wait_for_slow_devices: true}",
)


def test_an_unattended_edge_waits_for_a_device_that_connects_again():
    edge = make_machine("east", *UNATTENDED)
    play(edge, 100, events.ChildDisconnected("east-2"))
    assert edge.list_waits(101) == [ChildWait("east-2", 110)]
    play(edge, 103, events.ChildConnected("east-2"))
    assert edge.members["east-2"].standing is MemberStanding.AWAITED
    assert edge.find_next_deadline(103) == math.inf


@pytest.mark.parametrize("settings", [UNATTENDED, UNATTENDED[1:]])
def test_a_device_that_is_off_costs_one_wait(settings):
    edge = make_machine("east", *settings)
    play(edge, 100, events.ChildDisconnected("east-2"))
    play(edge, 105, events.ReplyMissed("east-2"))
    assert edge.members["east-2"].standing is MemberStanding.RELEASED


def test_an_unattended_edge_goes_on_after_losing_most_of_its_devices():
    edge = make_machine("east", *UNATTENDED)
    play(edge, 100, events.ChildDisconnected("east-1"), events.ChildDisconnected("east-2"))
    assert edge.quorum == 2
    play(edge, 110)
    assert edge.quorum == 1
