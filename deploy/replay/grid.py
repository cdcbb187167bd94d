"""Grids for replays: children are present, late or absent as the run's record says.

A run's result depends on whose replies arrived in time, and that timing cannot be repeated. So each
grid here looks up in the run's records which children got a message and whose replies counted, and
treats the children of the replay in the same way.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum
from typing import override

from flwr.app import Message

from hierfl.edge.voting import VotingRound
from hierfl.link import link_pb2 as pb
from hierfl.link.base_grid import PendingReplies, StepEventIterator
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder
from hierfl.link.steps import AnswerOutcome, EncodedStepRequest, StepRound
from hierfl.membership.pacing import ExchangePace
from hierfl.protocol.messages import parse_round
from hierfl.runs.placement_record import PlacementRecord
from hierfl.runs.step_record import RoundRecord, StepVoters


def collect_participants(rounds: Iterable[RoundRecord]) -> set[str]:
    """Return the devices that took part in the recorded rounds; others may never have joined."""
    return {
        name
        for record in rounds
        for electorate in record.voters_by_step.values()
        for name in electorate.examples
    }


class Participation(Enum):
    """How a child took part in an exchange of messages in the recorded run."""

    IN_TIME = "it gets the message, and replies in time"
    LATE = "it gets the message, and its reply does not count"
    NONE = "it gets no message"


class RecordedGrid(MemoryGrid, ABC):
    """A grid in memory whose children take part in each exchange as in the recorded run.

    Args:
        children: name to child, in the topology's order.
        joined: the names of the children that took part in the run; None: all.

    Attributes:
        rates: see `GridWithRates`.
    """

    def __init__(
        self, children: Mapping[str, RequestResponder], joined: Collection[str] | None = None
    ) -> None:
        super().__init__(children, quorum=1.0)
        self.rates: Mapping[int, float] = {}
        if joined is not None:
            for name in children.keys() - joined:
                del self.children[name]

    @abstractmethod
    def get_participation(self, name: str, message: Message) -> Participation:
        """Return how a child took part in the exchange to which a message belongs."""

    @override
    def stream(
        self,
        messages: Iterable[Message],
        *,
        timeout: float | None = None,
        pace: ExchangePace | None = None,
    ) -> PendingReplies:
        """Send messages, and wait only for the children that replied in time in the run."""
        parts: dict[Participation, list[Message]] = {part: [] for part in Participation}
        for message in messages:
            name = self.names[message.metadata.dst_node_id]
            part = (
                self.get_participation(name, message)
                if name in self.children
                else Participation.NONE
            )
            parts[part].append(message)
        # Late children still process their message, as they did in the run; the reply is dropped.
        self.requests.abandon_requests(
            self.requests.send_requests(parts[Participation.LATE], deque())
        )
        return super().stream(parts[Participation.IN_TIME], timeout=timeout)


class ReplayClusterGrid(RecordedGrid):
    """Connects an edge to its devices while a recorded run is repeated (`hierfl replay`).

    Args:
        devices: name to device, in the topology's order.
        rounds: the edge's records by round number.
        joined: the devices that have joined the run, at any edge. All of these devices take part in
            a round without a record, such as the round that sends the final model. None: the
            devices that `rounds` names or, without any rounds, all devices.
        has_named_steps: the run's `are_steps_named`.

    Attributes:
        sampled_by_round: `RoundRecord.sampled` of the rounds that have it.
    """

    def __init__(
        self,
        devices: Mapping[str, RequestResponder],
        rounds: Mapping[int, RoundRecord],
        joined: Collection[str] | None = None,
        has_named_steps: bool = False,
    ) -> None:
        if joined is None and rounds:
            joined = collect_participants(rounds.values())
        super().__init__(devices, joined)
        self._rounds = rounds
        self.sampled_by_round = {
            number: record.sampled for number, record in rounds.items() if record.sampled
        }
        self._round = 0
        self._has_named_steps = has_named_steps
        self._resets = {reset for record in rounds.values() for reset in record.resets.items()}

    @override
    def get_participation(self, name: str, message: Message) -> Participation:
        self._round = parse_round(message)
        recorded = self._rounds.get(self._round)
        first = recorded.initial_voters if recorded else None
        if first is None or name in first.examples:
            return Participation.IN_TIME
        if self._has_named_steps and recorded and recorded.late_ballots is None:
            # A device that has kept its state has got each round's base, however late.
            is_late = (name, self._round + 1) not in self._resets
        else:
            is_late = name in first.late
        return Participation.LATE if is_late else Participation.NONE

    @override
    def now(self) -> float:
        """Return the time in seconds; always 0 in a recorded round, so that no timeout ends it."""
        return 0.0 if self._round in self._rounds else super().now()

    @override
    def steps(self, round_: StepRound, timeout: float) -> StepEventIterator:
        joined = {node_id: name for node_id, name in self.names.items() if name in self.children}
        recorded = self._rounds.get(self._round)
        if recorded is not None and recorded.late_ballots is not None:
            return super().steps(_LateBallotStepRound(round_, recorded, joined), timeout)
        if recorded is not None and self._has_named_steps:
            assert isinstance(round_, VotingRound)
            return super().steps(_NamedStepRound(round_, recorded, joined), timeout)
        return super().steps(_RecordedStepRound(round_, recorded, joined), timeout)


class _RecordedStepRound(StepRound):
    """A round in which each step counts the same devices' ballots as in the recorded run.

    Args:
        round_: the real round, which is wrapped.
        recorded: the voters and decisions of the round's steps in the run; None: all ballots count.
        names: the names of the devices that have joined the run, by node id. A step would wait
            forever for any other device.
    """

    patient = False

    def __init__(
        self, round_: StepRound, recorded: RoundRecord | None, names: Mapping[int, str]
    ) -> None:
        self._round = round_
        self._recorded = recorded
        self._names = names
        self._step = 1
        self._unasked = _find_unasked_newcomers(recorded) if recorded else set()

    @override
    def voters(self) -> Iterable[int]:
        """Return the node ids of the devices that computed a ballot for this step of the run."""
        recorded = self._get_recorded_voters()
        skipped = {*recorded.absent} - self._unasked.intersection(recorded.examples)
        names = self._names
        return [
            node_id
            for node_id in self._round.voters()
            if node_id in names and names[node_id] not in skipped
        ]

    @override
    def request(self, node_id: int) -> EncodedStepRequest | None:
        return self._round.request(node_id)

    @override
    def receive(self, node_id: int, answer: pb.Ballot | pb.OutOfSync) -> AnswerOutcome:
        """Count a device's answer, if it counted in this step of the run."""
        name = self._names[node_id]
        if name in self._get_recorded_voters().late or name in self._unasked:
            return AnswerOutcome.ANSWERED
        return self._round.receive(node_id, answer)

    @override
    def lose(self, node_id: int, reason: str) -> None:
        self._round.lose(node_id, reason)

    @override
    def close(self) -> bool:
        self._step += 1
        is_past_record = self._recorded is not None and self._step > len(self._recorded.decisions)
        return self._round.close() and not is_past_record

    def _get_recorded_voters(self) -> StepVoters:
        return self._recorded.get_voters(self._step) if self._recorded else StepVoters({})


class _NamedStepRound(_RecordedStepRound):
    """A recorded round in which a device has computed only the ballots that it was asked for."""

    def __init__(
        self, round_: VotingRound, recorded: RoundRecord, names: Mapping[int, str]
    ) -> None:
        super().__init__(round_, recorded, names)
        self._add_voter = round_.add_voter
        self._unasked = set()
        self._known = {*recorded.initial_voters.examples}

    @override
    def voters(self) -> Iterable[int]:
        # A device that gets the base during the round changes the others' weights at once.
        examples = self._get_recorded_voters().examples
        for node_id, name in self._names.items():
            if name in examples and name not in self._known:
                self._known.add(name)
                if name in self._get_recorded_voters().absent:
                    self._add_voter(node_id, examples[name])
        return super().voters()


class _LateBallotStepRound(_RecordedStepRound):
    """A recorded round that holds each late ballot back until the step in which it has counted."""

    def __init__(self, round_: StepRound, recorded: RoundRecord, names: Mapping[int, str]) -> None:
        super().__init__(round_, recorded, names)
        self._counted_steps = {
            (ballot.device, ballot.asked): ballot.counted for ballot in recorded.late_ballots or ()
        }
        self._held: dict[int, tuple[int, pb.Ballot]] = {}  # by node id: when it counts, the ballot

    @override
    def voters(self) -> Iterable[int]:
        recorded = self._get_recorded_voters()
        lost = (name for name in recorded.late if (name, self._step) not in self._counted_steps)
        skipped = {*recorded.absent, *lost}
        free = self._names.keys() - self._held
        return [
            node_id
            for node_id in self._round.voters()
            if node_id in free and self._names[node_id] not in skipped
        ]

    @override
    def receive(self, node_id: int, answer: pb.Ballot | pb.OutOfSync) -> AnswerOutcome:
        counted = self._counted_steps.get((self._names[node_id], self._step))
        if counted is None or isinstance(answer, pb.OutOfSync):
            return self._round.receive(node_id, answer)
        self._held[node_id] = counted, answer
        return AnswerOutcome.ANSWERED

    @override
    def close(self) -> bool:
        for node_id, (counted, ballot) in [*self._held.items()]:
            if counted == self._step:
                del self._held[node_id]
                self._round.receive(node_id, ballot)
        return super().close()


def _find_unasked_newcomers(record: RoundRecord) -> set[str]:
    """Return the devices that got the base during a round, but no request to vote.

    This is usual with secure sums, whose voters stay the same. Such a device computes the round's
    ballots afterwards, and they change its momentum.
    """
    newcomers = collect_participants([record]).difference(record.initial_voters.examples)
    absences = (voters.absent for step, voters in record.voters_by_step.items() if step)
    return newcomers.intersection(*absences)


class ReplayUpperTierGrid(RecordedGrid):
    """The grid of the cloud or a region in a replay; its children are edges or regions.

    A child gets the models and the requests that it got in the recorded run, and a reply that did
    not count there is late here, too.

    Args:
        children: name to child, in the topology's order.
        recorded: by child, the rounds whose base it got, and whether it ran them. Other children
            are taken to have run the rounds in which their reports counted.
        reported: round -> the children whose reports counted; in other rounds, all reports counted.
        openers: see `GridWithOpeners`.
    """

    def __init__(
        self,
        children: Mapping[str, RequestResponder],
        recorded: Mapping[str, Mapping[int, bool]],
        reported: Mapping[int, Collection[str]],
        openers: Mapping[int, Sequence[str]] | None = None,
    ) -> None:
        self.openers = openers or {}
        self._recorded = {name: rounds for name, rounds in recorded.items() if name in children}
        self._reported = reported
        self._rounds = set(reported).union(*self._recorded.values())
        joined = {*self._recorded}.union(*reported.values(), *self.openers.values())
        super().__init__(children, joined if reported else None)

    @override
    def get_participation(self, name: str, message: Message) -> Participation:
        round_ = parse_round(message)
        counted = name in self._reported.get(round_, [name])
        is_base = message.metadata.message_type == "train.base"
        if is_base and name in self.openers.get(round_, ()):
            return Participation.IN_TIME
        own_rounds = self._recorded.get(name, {round_: True} if counted else {})
        if round_ in self._rounds and not own_rounds.get(round_):
            return Participation.LATE if round_ in own_rounds and is_base else Participation.NONE
        return Participation.IN_TIME if counted or is_base else Participation.LATE


class ReplayPlacedGrid(RecordedGrid):
    """The grid of the cloud or a region in the replay of a run whose devices could move.

    An edge runs only the rounds in which its report counted: its other rounds have left no trace in
    the state of any node.

    Args:
        children: name to child, in the topology's order.
        records: the parent's record of placements, by round.
        reported: see `ReplayUpperTierGrid`.

    Attributes:
        placements: the run's placements by round.
    """

    def __init__(
        self,
        children: Mapping[str, RequestResponder],
        records: Mapping[int, PlacementRecord],
        reported: Mapping[int, Collection[str]],
    ) -> None:
        super().__init__(children)
        self.placements = {round_: record.placement for round_, record in records.items()}
        self._records = records
        self._reported = reported

    @override
    def get_participation(self, name: str, message: Message) -> Participation:
        round_ = parse_round(message)
        record = self._records.get(round_)
        has_base = record is None or name not in record.missing
        if round_ in self._reported:
            has_counted = name in self._reported[round_]
        elif round_ + 1 in self.placements:
            has_counted = name not in self.placements[round_ + 1].skipped
        else:
            has_counted = has_base
        is_base = message.metadata.message_type == "train.base"
        takes_part = has_counted or (is_base and has_base)
        return Participation.IN_TIME if takes_part else Participation.NONE
