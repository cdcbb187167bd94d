"""What a `ParentMembership` is told (events), and what it asks for (actions)."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from hierfl.membership.policy import StartPolicy


@dataclass(frozen=True)
class ChildEvent:
    """Something has happened to the named child."""

    child: str


class ChildPreparing(ChildEvent):
    """The child has called, but is still loading its data or waiting for its own children."""


class ChildEnrolled(ChildEvent):
    """The child is ready for the run to begin."""


class ChildWithdrew(ChildEvent):
    """Before the run, the child has no open call."""


class ChildRefused(ChildEvent):
    """The child was not admitted; it may be corrected and started again."""


class ChildExcused(ChildEvent):
    """The child takes no part in this run."""


class ChildConnected(ChildEvent):
    """The child has opened its stream."""


class ChildRestarted(ChildEvent):
    """The child's next stream comes from another process than its last."""


class ChildDisconnected(ChildEvent):
    """The child's stream has ended."""


class KeptCrashing(ChildEvent):
    """The child has died several times without finishing a round."""


class ChildAnswered(ChildEvent):
    """The child has replied in time."""


class ReplyMissed(ChildEvent):
    """A step or a round has ended without the child's reply."""


class FellBehind(ChildEvent):
    """The child is too slow, or has to catch up first."""


class ChildLeft(ChildEvent):
    """No reply can be expected from the child."""


class ChildBanned(ChildEvent):
    """The child is excluded from the rest of the run."""


@dataclass(frozen=True)
class BaseAcknowledged(ChildEvent):
    """The child has the model from which a round starts; an edge without devices takes no part."""

    round: int
    takes_part: bool = True


@dataclass(frozen=True)
class ChildDismissed(ChildEvent):
    """The child takes no further part in the open round; `level` is the log line's level."""

    reason: str
    level: int = logging.WARNING


@dataclass(frozen=True)
class ChildFailed(ChildEvent):
    """The child has replied with an error, for example because its disk is full."""

    reason: str


@dataclass(frozen=True)
class ReportedDevices(ChildEvent):
    """With `failover`, an edge has said which devices are connected to it, its own or others."""

    devices: frozenset[str]


@dataclass(frozen=True)
class ReportedMissing:
    """An edge or a region at any depth has said which of its children are not connected."""

    node: str
    missing: frozenset[str]


@dataclass(frozen=True)
class GatheringBegan:
    """The parent waits for its children to enrol or, with `needs_streams`, to connect."""

    policy: StartPolicy
    needs_streams: bool = False


@dataclass(frozen=True)
class RunBegan:
    """The rounds begin. Of the children in `awaited`, even the first reply is waited for."""

    awaited: Collection[str]


@dataclass(frozen=True)
class DevicesPlaced:
    """With `failover`, a round is being prepared.

    Attributes:
        round: the round's number.
        by_edge: at a parent of edges, the devices that are expected at each edge.
        behind: at an edge, the devices that have not finished the last round.
    """

    round: int
    by_edge: Mapping[str, Collection[str]] = field(default_factory=dict)
    behind: Collection[str] = ()


@dataclass(frozen=True)
class BaseChosen:
    """The parent is about to send the model from which a round starts, perhaps not the first time.

    Attributes:
        round: the round.
        hash: identifies the model.
        is_change: whether the model was computed from the model of the round before.
    """

    round: int
    hash: str
    is_change: bool


@dataclass(frozen=True)
class RoundOpened:
    """If devices can move: a round begins with these children, of which it needs `min_members`."""

    members: Collection[str]
    min_members: int


@dataclass(frozen=True)
class RoundClosed:
    """A round has ended, and the work of these children has counted."""

    finishers: Collection[str]


@dataclass(frozen=True)
class AdmissionChanged:
    """The parent has begun to admit streams, or has sent all its children away."""

    is_open: bool


class ClockTick:
    """Time has passed; due after other events, and at the machine's next deadline."""


ParentEvent = (
    ChildEvent
    | ReportedMissing
    | GatheringBegan
    | RunBegan
    | DevicesPlaced
    | BaseChosen
    | RoundOpened
    | RoundClosed
    | AdmissionChanged
    | ClockTick
)


@dataclass(frozen=True)
class LogLine:
    """Action: write a line to the log."""

    level: int
    text: str


@dataclass(frozen=True)
class WithdrawRequests:
    """Action: end the open requests to a child that was dismissed from the round."""

    child: str


ParentAction = LogLine | WithdrawRequests
