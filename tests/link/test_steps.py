"""Steps: when one closes, who is waited for, which sums count; by a clock that the test moves."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, cast

import pytest

from hierfl.errors import PayloadError
from hierfl.link import link_pb2 as pb
from hierfl.link.roster import ChildRoster
from hierfl.link.steps import AnswerOutcome, EncodedStepRequest, StepExchange
from hierfl.membership.quorum_waiter import STRAGGLER_GRACE_FACTOR, STRAGGLER_GRACE_S

TIMEOUT_S = 30.0


class Clock:
    """A thread in which time passes as the test says; it calls nothing for others."""

    def __init__(self) -> None:
        self.now = 100.0
        self.due = math.inf
        self.timer: Callable[[], None] = lambda: None

    def __call__(self) -> float:
        return self.now

    def set_timer(self, at: float, function: Callable[[], None]) -> None:
        self.due, self.timer = at, function


class Round:
    """A round that counts ballots and decides nothing."""

    patient = False
    counts_late_ballots = False

    def __init__(self, steps: int, voters: set[int]) -> None:
        self.steps, self.step = steps, 1
        self.left = set(voters)
        self.counted: list[set[int]] = [set()]

    def voters(self) -> set[int]:
        return set(self.left)

    def request(self, node_id: int) -> EncodedStepRequest:
        return EncodedStepRequest(1, self.step, f"step {self.step}".encode(), 0)

    def receive(self, node_id: int, answer: pb.Ballot | pb.OutOfSync) -> AnswerOutcome:
        self.counted[-1].add(node_id)
        return AnswerOutcome.ANSWERED

    def receive_sum(self, node_ids: Sequence[int], ballots: pb.BallotSum) -> None:
        if ballots.planes == b"bad":
            raise PayloadError("a bad sum")
        self.counted[-1].update(node_ids)

    def close(self) -> bool:
        self.step += 1
        self.counted.append(set())
        return self.step <= self.steps


class LateRound(Round):
    """A round whose late ballots count."""

    counts_late_ballots = True

    @property
    def is_last_step(self) -> bool:
        return self.step == self.steps


class Wires:
    """A transport, and who waits for the end: they note what they are given.

    Attributes:
        sent: (node id, frame), in order.
        over: what ended the rounds.
        detached: who cannot be sent anything.
    """

    def __init__(self) -> None:
        self.sent: list[tuple[int, bytes]] = []
        self.over: list[object] = []
        self.suspended: list[tuple[int, str]] = []
        self.detached: set[int] = set()

    def is_attached(self, node_id: int) -> bool:
        return node_id not in self.detached

    def transmit(self, node_id: int, frame: bytes) -> None:
        self.sent.append((node_id, frame))

    def suspend(self, node_id: int, reason: str) -> None:
        self.suspended.append((node_id, reason))


class Bench:
    """An exchange with some children, and what it does."""

    def __init__(
        self, children: int, quorum: float, max_missed: int = 3, least: int | None = None
    ) -> None:
        names = [f"n{i}" for i in range(1, children + 1)]
        self.roster = ChildRoster(names, quorum, max_missed, least)
        self.wires, self.clock = Wires(), Clock()
        thread, transport = cast(Any, self.clock), cast(Any, self.wires)
        self.exchange = StepExchange(thread, transport, self.roster, self.clock)

    def start(self, steps: int = 3, kind: type[Round] = Round) -> Round:
        round_ = kind(steps, set(self.roster.names))
        self.exchange.start(cast(Any, round_), TIMEOUT_S, self.wires.over.append)
        return round_

    def vote(self, node_id: int, step: int) -> None:
        frame = pb.Frame(ballot=pb.Ballot(round=1, step=step))
        self.exchange.receive(node_id, frame, frame.ByteSize())

    def vote_together(
        self, node_ids: Sequence[int], step: int, ballots: int | None = None, planes: bytes = b""
    ) -> None:
        """Let some children send the sum of a number of ballots; by default, of theirs."""
        losses = [0.5] * (len(node_ids) if ballots is None else ballots)
        total = pb.BallotSum(round=1, step=step, planes=planes, losses=losses, payload=10, size=40)
        self.exchange.receive_sum(node_ids, total)

    def wait(self, seconds: float) -> None:
        """Let time pass, and the deadlines in it come."""
        end = self.clock.now + seconds
        while self.clock.due <= end:
            self.clock.now = max(self.clock.now, self.clock.due)
            self.clock.timer()
        self.clock.now = end


@pytest.fixture
def full() -> Bench:
    return Bench(3, 1.0)


@pytest.fixture
def some() -> Bench:
    return Bench(3, 0.6)


@pytest.mark.parametrize("is_strict", [False, True])
def test_only_a_strict_parent_gives_up_a_child_that_is_silent(full: Bench, is_strict: bool) -> None:
    full.roster.patience, full.roster.is_strict = 100.0, is_strict
    full.roster.readmit("n3")
    full.start()
    full.vote(1, 1)
    full.vote(2, 1)
    full.wait(99)
    assert not full.wires.over
    full.wait(2)
    errors = ["n3 did not answer within 100 s"] if is_strict else []
    assert [*map(str, full.wires.over)] == errors


def test_a_step_fails_when_those_that_it_needs_have_been_gone_for_too_long(full: Bench) -> None:
    """One that has never connected may be starting, and is not blamed."""
    full.roster.patience = 100.0
    full.start()
    full.vote(1, 1)
    full.wait(1000)
    assert not full.roster.unawaited
    full.roster.disconnected("n3")
    full.wait(TIMEOUT_S)
    assert not full.wires.over
    full.roster["n3"].member.since = time.monotonic() - 100
    full.wait(TIMEOUT_S)
    assert [*map(str, full.wires.over)] == ["n3 did not answer within 100 s"]


def test_beyond_the_quorum_a_step_waits_for_a_grace_of_the_cluster_s_own_pace(some: Bench) -> None:
    round_ = some.start()
    some.wait(0.1)
    some.vote(1, 1)
    some.vote(2, 1)
    patience = STRAGGLER_GRACE_S + STRAGGLER_GRACE_FACTOR * 0.1
    some.wait(patience - 0.1 - 1e-3)
    assert round_.step == 1
    some.wait(2e-3)
    assert round_.step == 2 and round_.counted[0] == {1, 2}


def test_a_deadline_of_an_earlier_step_does_not_close_a_later_one(some: Bench) -> None:
    round_ = some.start()
    for node_id in (1, 2, 3):
        some.vote(node_id, 1)
    some.wait(STRAGGLER_GRACE_S / 2)
    for node_id, step in ((1, 2), (2, 2), (3, 2), (1, 3), (2, 3)):
        some.vote(node_id, step)
    some.wait(0.9 * STRAGGLER_GRACE_S)
    assert round_.step == 3
    some.wait(STRAGGLER_GRACE_S)
    assert round_.step == 4


def test_the_grace_is_never_longer_than_the_timeout(some: Bench) -> None:
    round_ = some.start()
    some.wait(TIMEOUT_S)
    some.vote(1, 1)
    some.vote(2, 1)
    some.wait(1e-3)
    assert round_.step == 2


def test_a_child_that_is_always_late_is_soon_not_awaited(some: Bench) -> None:
    """Two answer after a millisecond, the third 0.1 s after each request: five graces too late."""
    round_, waited = some.start(steps=400), []
    due, asked = some.clock.now + 0.1, 1
    while round_.step < 400:
        step, began = round_.step, some.clock.now
        some.wait(1e-3)
        some.vote(1, step)
        some.vote(2, step)
        while round_.step == step:
            some.wait(1e-3)
        waited.append(some.clock.now - began)
        if some.clock.now >= due:
            some.vote(3, asked)
            due, asked = some.clock.now + 0.1, round_.step  # it was asked again at once
    assert some.roster.unawaited == {"n3"} and not some.wires.suspended
    assert some.roster.faults.get_counts().late >= 3
    slow = [seconds for seconds in waited if seconds > 2e-3]
    assert len(slow) == 3 and max(slow) < 2 * STRAGGLER_GRACE_S


def test_a_child_that_answers_its_request_in_time_is_awaited_again(some: Bench) -> None:
    round_ = some.start(steps=40)
    while "n3" not in some.roster.unawaited:
        some.vote(1, round_.step)
        some.vote(2, round_.step)
        some.wait(STRAGGLER_GRACE_S + 1e-3)
    some.vote(3, 1)  # late: it was asked long ago
    assert some.roster.unawaited == {"n3"}
    step = round_.step  # and is asked at once for the open step
    assert some.wires.sent[-1] == (3, f"step {step}".encode())
    some.vote(1, step)
    some.vote(2, step)
    assert round_.step == step + 1  # nobody waited for it
    some.vote(3, step)  # others were quicker, but it was in time
    assert not some.roster.unawaited


def test_a_reconnected_child_is_asked_for_the_open_step(full: Bench) -> None:
    full.wires.detached = {2}
    full.start()
    assert {node_id for node_id, _ in full.wires.sent} == {1, 3}
    full.wires.detached = set()
    full.exchange.handle_connect(2)
    assert full.wires.sent[-1] == (2, b"step 1")
    full.exchange.handle_disconnect(2)
    full.exchange.handle_connect(2)
    assert full.wires.sent[-1] == (2, b"step 1") and len(full.wires.sent) == 4


def test_a_late_answer_between_two_rounds_is_counted(some: Bench) -> None:
    some.start(steps=1)
    some.vote(1, 1)
    some.vote(2, 1)
    some.wait(STRAGGLER_GRACE_S + 1e-3)
    assert some.wires.over == [None] and some.clock.due == math.inf
    some.vote(3, 1)
    assert some.roster.faults.get_counts().late == 1 and not some.wires.suspended


def test_children_that_may_leave_are_waited_for_while_they_are_connected() -> None:
    bench = Bench(5, 1.0, least=2)
    assert bench.roster.status("n1") == ("", "")
    round_ = bench.start()
    bench.vote(1, 1)
    assert round_.step == 1  # two are needed
    bench.vote(2, 1)
    assert round_.step == 2
    bench.vote(1, 2)
    bench.vote(3, 1)  # it is late, and a member from now on
    assert round_.step == 2 and bench.roster.quorum == 3
    bench.vote(2, 2)
    assert round_.step == 2
    bench.roster.disconnected("n3")
    bench.exchange.handle_disconnect(3)
    assert round_.step == 3 and bench.roster.quorum == 2


def test_a_sum_with_the_ballot_of_a_child_that_has_left_does_not_count(full: Bench) -> None:
    round_ = full.start()
    full.vote_together([1, 3], 1, ballots=3)
    assert round_.counted == [set()]
    assert full.wires.sent[3:] == [(1, b"step 1"), (3, b"step 1")]
    full.vote_together([1, 3], 1)
    full.vote(2, 1)
    assert round_.counted[0] == {1, 2, 3}


def test_a_sum_with_a_ballot_that_nobody_asked_for_does_not_count(full: Bench) -> None:
    round_ = full.start()
    full.vote(2, 1)
    full.vote_together([1, 2, 3], 1)
    assert full.wires.suspended == [(2, "it sent an answer without a request")]
    assert round_.counted == [{2}]
    full.vote_together([1, 3], 1)
    assert round_.step == 2


def test_children_that_send_a_bad_sum_are_suspended(full: Bench) -> None:
    full.start()
    full.vote_together([1, 2], 1, planes=b"bad")
    full.vote_together([3], 2)
    assert full.wires.suspended == [
        (1, "it sent a bad sum"),
        (2, "it sent a bad sum"),
        (3, "it sent a ballot for step 1.2, not 1.1"),
    ]


def vote_after(bench: Bench, seconds: float, node_ids: Sequence[int], step: int) -> None:
    bench.wait(seconds)
    for node_id in node_ids:
        bench.vote(node_id, step)


@pytest.fixture
def four() -> Bench:
    return Bench(4, 0.6)


def test_if_late_ballots_count_a_step_waits_a_fifth_longer_than_its_quorum(four: Bench) -> None:
    round_ = four.start(5, LateRound)
    vote_after(four, 1.0, [1, 2, 3], step=1)
    four.wait(0.19)
    assert round_.step == 1
    four.wait(0.02)
    assert round_.step == 2


def test_a_late_ballot_counts_once_and_its_device_is_asked_in_the_next_step(four: Bench) -> None:
    round_ = four.start(5, LateRound)
    vote_after(four, 1.0, [1, 2, 3], step=1)
    vote_after(four, 1.0, [1, 2, 3], step=2)  # the busy device is not waited for
    vote_after(four, 0.5, [4], step=1)
    assert [frame for node_id, frame in four.wires.sent if node_id == 4] == [b"step 1"]
    vote_after(four, 0.5, [1, 2, 3], step=3)
    assert round_.counted == [{1, 2, 3}, {1, 2, 3}, {1, 2, 3, 4}, set()]
    assert (4, b"step 4") in four.wires.sent
    assert not four.roster.faults.get_counts().late and not four.roster.unawaited


def test_a_device_gains_no_say_by_repeating_a_late_ballot_or_by_reconnecting(four: Bench) -> None:
    round_ = four.start(5, LateRound)
    vote_after(four, 1.0, [1, 2, 3], step=1)
    vote_after(four, 0.5, [4, 4], step=1)
    assert four.wires.suspended == [(4, "it sent an answer without a request")]
    four.exchange.handle_disconnect(4)
    four.exchange.handle_connect(4)
    assert (4, b"step 2") not in four.wires.sent
    assert round_.step == 2


def test_a_device_that_keeps_being_late_is_awaited_only_once_it_is_in_time(four: Bench) -> None:
    round_ = four.start(20, LateRound)
    for step in (1, 3, 5):
        vote_after(four, 1.0, [1, 2, 3], step)
        vote_after(four, 0.5, [4], step)
        vote_after(four, 0.5, [1, 2, 3], step + 1)
    vote_after(four, 1.0, [1, 2, 3], step=7)
    assert round_.step == 8
    vote_after(four, 0.1, [4], step=7)  # within the fifth
    vote_after(four, 0.9, [1, 2, 3], step=8)
    vote_after(four, 1.0, [1, 2, 3], step=9)
    assert round_.step == 9


def test_the_last_step_waits_for_a_late_ballot(four: Bench) -> None:
    round_ = four.start(2, LateRound)
    vote_after(four, 1.0, [1, 2, 3], step=1)
    vote_after(four, 1.0, [1, 2, 3], step=2)
    vote_after(four, TIMEOUT_S - 2, [4], step=1)
    assert round_.counted[1] == {1, 2, 3, 4}
    assert four.wires.over == [None]


def test_the_last_step_does_not_wait_for_a_disconnected_device(four: Bench) -> None:
    four.start(1, LateRound)
    vote_after(four, 1.0, [1, 2, 3], step=1)
    four.wires.detached.add(4)
    four.exchange.handle_disconnect(4)
    assert four.wires.over == [None]


def test_no_ballot_crosses_into_another_round_or_a_repetition(four: Bench) -> None:
    four.start(1, LateRound)
    vote_after(four, 1.0, [1, 2, 3], step=1)
    four.wait(TIMEOUT_S)
    again = four.start(3, LateRound)  # with the same numbers of round and step
    four.vote(4, step=1)
    assert again.counted == [set()]
    assert four.roster.faults.get_counts().late == 1


def test_a_device_that_never_answers_soon_holds_up_no_last_step(four: Bench) -> None:
    for _ in range(four.roster.max_missed):
        four.start(1, LateRound)
        vote_after(four, 1.0, [1, 2, 3], step=1)
        four.wait(TIMEOUT_S)
    round_ = four.start(1, LateRound)
    vote_after(four, 1.0, [1, 2, 3], step=1)
    assert round_.step == 2
