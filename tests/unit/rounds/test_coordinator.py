"""A parent and its children in a round: who is sent what, and who is left out."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import cast

import numpy as np
import pytest
from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from hierfl.algorithms.base import Settings, Step
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.config import load_config
from hierfl.edge.voting import VotingRound
from hierfl.errors import RunFailed
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link import link_pb2 as pb
from hierfl.link.base_grid import BaseGrid
from hierfl.link.link_grid import LinkGrid
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder
from hierfl.link.roster import MAX_VIOLATIONS, ChildRoster, ExclusionLevel
from hierfl.membership.pacing import RoundPaces
from hierfl.numerics.layout import Layout
from hierfl.protocol.messages import (
    Base,
    BaseAck,
    OutOfSync,
    Report,
    Round,
    from_record_dict,
    make_reply,
    parse_round,
)
from hierfl.protocol.sample_weights import SampleWeights
from hierfl.rounds.coordinator import RoundCoordinator
from hierfl.runs.step_record import StepVoters
from tests.link.trees import LIMIT_S, Leaf

HASH = "0f" * 32
CHANGE = Base(1, change=b"change")
WHOLE = Base(1, model=b"model", layout="[]")

Answer = BaseAck | OutOfSync | Report | Exception


class Node:
    """A child that records its requests and sends given replies.

    Attributes:
        told: (round, content) of each question.
        answers: what it says to bases, in turn; the last one again and again.
    """

    def __init__(self, *answers: Answer) -> None:
        self.told: list[tuple[int, Base | Round]] = []
        self.answers = list(answers)
        self.app = ClientApp()

        @self.app.train("base")
        def base(message: Message, context: Context) -> Message:
            self.told.append((parse_round(message), from_record_dict(Base, message.content)))
            answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
            if isinstance(answer, Exception):
                raise answer
            return make_reply(message, answer)

        @self.app.train("round")
        def round_(message: Message, context: Context) -> Message:
            self.told.append((parse_round(message), from_record_dict(Round, message.content)))
            return make_reply(message, Report(b"report", 1, 0.0, 1))


def sync_of(
    nodes: dict[str, Node], base: Base = CHANGE, *, redo: bool = True, quorum: float = 1.0
) -> RoundCoordinator:
    """Return the sync of round 3's base to some nodes."""
    context = Context(1, 0, {}, RecordDict(), {})
    grid = MemoryGrid(
        {name: RequestResponder(node.app, context) for name, node in nodes.items()}, quorum
    )
    return sync_on(grid, base, redo=redo)


def sync_on(
    grid: BaseGrid, base: Base = CHANGE, *, redo: bool = True, round_: int = 3, build: bool = False
) -> RoundCoordinator:
    """Return the sync of a round's base to the children of a grid."""
    weighing = SampleWeights(False, None, grid.names)
    task: Callable[[], tuple[int, Round] | None] = lambda: (2, Round()) if redo else None  # noqa: E731
    return RoundCoordinator(
        grid,
        round_,
        base,
        lambda: WHOLE,
        HASH,
        task,
        100,
        weighing,
        1000,
        children_build_model=build,
    )


def test_all_follow_with_the_change_alone() -> None:
    nodes = {"a": Node(BaseAck(HASH, 10)), "b": Node(BaseAck(HASH, 20))}
    done = sync_of(nodes)
    done.distribute_base(1.0)
    assert all(node.told == [(3, CHANGE)] for node in nodes.values())
    assert {n: moved.examples for n, moved in done.acks.items()} == {1: 10, 2: 20}


def test_the_first_base_goes_to_all_as_a_whole() -> None:
    nodes = {"a": Node(BaseAck(HASH, 10))}
    sync_of(nodes, Base(1)).distribute_base(1.0)
    assert nodes["a"].told == [(3, WHOLE)]


def test_the_first_base_is_sent_only_to_children_that_did_not_build_it() -> None:
    nodes = {
        "built": Node(BaseAck(HASH, 10)),
        "other": Node(OutOfSync(0), BaseAck(HASH, 10)),
    }
    context = Context(1, 0, {}, RecordDict(), {})
    grid = MemoryGrid({name: RequestResponder(node.app, context) for name, node in nodes.items()})
    sync_on(grid, Base(1), round_=1, build=True).distribute_base(1.0)
    first = Base(1, first=HASH)
    assert [node.told for node in nodes.values()] == [
        [(1, first)],
        [(1, first), (1, WHOLE)],
    ]


def test_a_child_without_the_last_base_gets_the_whole_model() -> None:
    node = Node(OutOfSync(1), BaseAck(HASH, 10))
    sync_of({"a": node}).distribute_base(1.0)
    assert node.told == [(3, CHANGE), (3, WHOLE)]


def test_a_parent_does_not_wait_for_the_first_base_of_a_child_that_joins() -> None:
    """An edge that joins a run may have no devices yet."""
    old, new = Node(BaseAck(HASH, 10)), Node(OutOfSync(0), BaseAck(HASH, 10))
    asked, go = threading.Event(), threading.Event()

    def after_new(message: Message, context: Context) -> Message:
        assert asked.wait(LIMIT_S)
        return old.app(message, context)

    def slowly(message: Message, context: Context) -> Message:
        if new.told:
            asked.set()
            go.wait(1.0)
        return new.app(message, context)

    with LinkGrid("127.0.0.1:0", ["old", "new"], quorum=1.0, least=1) as grid:
        address = grid.open()
        for name, app in {"old": after_new, "new": slowly}.items():
            Leaf(LinkClient(address, name, cast(ClientApp, app)), name)
        with grid._presence:
            assert grid._presence.wait_for(lambda: not grid.missing(), LIMIT_S)
        sync = sync_on(grid)
        sync.distribute_base(LIMIT_S)
        go.set()
        assert [*sync.acks] == [1]


def test_a_child_that_lost_its_state_repeats_the_last_round() -> None:
    node = Node(OutOfSync(2), BaseAck(HASH, 10))
    sync_of({"a": node}).distribute_base(1.0)
    assert node.told == [(3, CHANGE), (2, Round()), (3, CHANGE)]


def test_a_child_that_cannot_repeat_the_last_round_is_stuck() -> None:
    nodes = {"a": Node(OutOfSync(2)), "b": Node(BaseAck(HASH, 20))}
    done = sync_of(nodes, redo=False)
    done.distribute_base(1.0)
    assert done.stuck_children == [1]
    assert set(done.acks) == {2}


@pytest.mark.parametrize(
    ("answer", "says"),
    [
        (BaseAck("1e" * 32, 10), "differs"),
        (ValueError("broken"), "ValueError: broken"),
        (Report(b"", 1, 0.0, 1), "BaseAck"),
        (OutOfSync(1), ""),
    ],
    ids=["other bits", "a failure", "another kind", "always behind"],
)
def test_a_child_that_cannot_be_there_fails_a_full_quorum_alone(answer: Answer, says: str) -> None:
    with pytest.raises(RunFailed, match=f"a.*{says}"):
        sync_of({"a": Node(answer), "b": Node(BaseAck(HASH, 20))}).distribute_base(1.0)
    smaller = sync_of({"a": Node(answer), "b": Node(BaseAck(HASH, 20))}, quorum=0.5)
    smaller.distribute_base(1.0)
    assert set(smaller.acks) == {2}


@pytest.mark.parametrize("was_verified", [False, True])
def test_below_a_region_only_a_child_that_was_away_may_have_other_bits(was_verified: bool) -> None:
    node = Node(BaseAck(HASH, 10))
    earlier = sync_of({"a": node})
    sync_on(earlier.grid, round_=2 if was_verified else 1).distribute_base(1.0)
    children = sync_on(earlier.grid)
    children.is_region_model = True
    node.answers = [BaseAck("1e" * 32, 10)]
    if was_verified:
        with pytest.raises(RunFailed, match="differs"):
            children.distribute_base(1.0)
        assert (3, WHOLE) not in node.told
    else:
        node.answers.append(BaseAck(HASH, 10))
        children.distribute_base(1.0)
        assert node.told[-2:] == [(3, CHANGE), (3, WHOLE)]
        assert children.acks and children.grid.faults().lost == 1


def test_below_the_quorum_the_run_fails_and_names_the_child() -> None:
    children = sync_of({name: Node(BaseAck(HASH, 1)) for name in "abc"}, quorum=0.6)
    children.drop_child(2, "it has no data")
    assert children.voters == {1, 3}
    with pytest.raises(RunFailed, match=r"^c: it is out of memory \(1 are left, the quorum is 2\)"):
        children.drop_child(3, "it is out of memory")


def test_an_excluded_child_is_not_logged_in_every_round(
    caplog: pytest.LogCaptureFixture,
) -> None:
    grid = sync_of({name: Node(BaseAck(HASH, 1)) for name in "abc"}, quorum=0.6).grid
    for _ in range(MAX_VIOLATIONS):
        grid.roster.readmit("b")
        grid.roster.violation("b", "it sent noise")
    for round_ in range(1, 100):
        sync_on(grid, round_=round_).drop_child(2, "b was excluded from the run: it sent noise")
    lines = [line for line in caplog.messages if "b " in line]
    assert len(lines) == MAX_VIOLATIONS and "excluded from the run" in lines[-1]


def test_the_devices_of_a_step_are_recorded_when_they_change() -> None:
    """The third one gets the base only when the first step is open."""
    children = sync_of({name: Node(BaseAck(HASH, 10)) for name in "abc"})
    children.distribute_base(1.0)
    children.get_child_state(3).ack = None
    algorithm = HierSignSGD(Layout(("w",), ((8,),)), Settings())
    start = Step(0, "east", 3, 0, np.float32(0.1))
    voting = VotingRound(
        load_config(None), algorithm, {}, start, children, b"", lambda *progress: None
    )
    assert voting.request(3) is None
    voting.add_voter(3, 20)
    for asked, answered in [(3, 3), (3, 3), (2, 1), (2, 1), (3, 3)]:
        for node_id in range(1, asked + 1):
            voting.request(node_id)
            if node_id <= answered:
                voting.receive(node_id, pb.Ballot(ballot=b"x"))
        voting.close()
    examples = {"a": 10, "b": 10, "c": 20}
    assert voting.electorates == {
        0: StepVoters({"a": 10, "b": 10}),
        1: StepVoters(examples),
        3: StepVoters(examples, absent=("c",), late=("b",)),
        5: StepVoters(examples),
    }


@pytest.mark.parametrize("waits_until_timeout", [False, True])
def test_only_with_a_fixed_deadline_a_disconnected_edge_is_waited_for(waits_until_timeout) -> None:
    roster = sync_of({"a": Node(), "b": Node()}, quorum=0.5).grid.roster
    paces = RoundPaces(
        roster.membership.policy, has_devices=False, waits_until_timeout=waits_until_timeout
    )
    assert paces.choose_base_pace(evaluate=False, is_final=False) is None
    base_pace = paces.choose_base_pace(evaluate=False, is_final=False)
    assert base_pace.awaits_disconnected(roster["b"]) == waits_until_timeout
    assert not paces.report_pace.awaits_disconnected(roster["b"]), "only once in a round"
    for _ in range(roster.max_missed):
        roster.missed("b")
    assert not base_pace.awaits_disconnected(roster["b"])


def test_with_failover_and_a_minimum_a_failed_child_counts_as_absent() -> None:
    def send_base(minimum: int) -> RoundCoordinator:
        nodes = {"a": Node(ValueError("no data")), "b": Node(BaseAck(HASH, 1))}
        grid = sync_of(nodes).grid
        grid.roster.least = minimum
        grid.roster.set_members(nodes, minimum)
        coordinator = sync_on(grid)
        coordinator.distribute_base(1.0)
        return coordinator

    assert [*send_base(minimum=1).acks] == [2]
    with pytest.raises(RunFailed, match="no data"):
        send_base(minimum=2)


def test_possible_guests_do_not_make_a_faulty_device_dispensable() -> None:
    """A ban would end the run, since the quorum needs all members."""
    roster = ChildRoster(["a", "b"], quorum=1.0, restarts=True, guests=["c", "d"])
    roster.set_members(["a", "b"], 1)
    for _ in range(MAX_VIOLATIONS):
        roster.readmit("a")
        exclusion = roster.violation("a", "it sent nonsense")
    assert exclusion is ExclusionLevel.RESTART
