"""The states in which a parent sees a child, and the tables of their transitions.

A child has two states that change independently. Its presence follows its calls and streams. Its
standing follows its replies. An event that a table does not list leaves the state as it is: events
come from the network, so any of them can be late.

  presence   UNSEEN <-> PREPARING <-> ENROLLED --stream--> CONNECTED <-------------+
                ^           |                                |    ^                | after 60 s
                v           | the run begins                 v    | stream         |
     REFUSED, EXCUSED       +--------without it-----------> LOST -+-third crash-> SUSPENDED

  standing   AWAITED --too slow--> OPTIONAL <--connects-- RELEASED <--leaves or stalls-- any
                ^------replies in time--+--------------------+        BANNED <--violations-- any
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum

from hierfl.membership import events


class MemberPresence(Enum):
    """Where a child is."""

    UNSEEN = "it has not called"
    PREPARING = "it is loading its data, or waiting for its own children"
    ENROLLED = "it is ready, and opens its stream when the run begins"
    REFUSED = "it was not admitted, and is waited for only if it is needed"
    EXCUSED = "it sits out this run"
    CONNECTED = "its stream is open"
    LOST = "its stream has ended, or the run has begun without it"
    SUSPENDED = "it keeps crashing, and is turned away for a while"


class MemberStanding(Enum):
    """Whether a step or a round that has its quorum still waits for a child."""

    AWAITED = "it does, until its deadline"
    OPTIONAL = "those that begin from now on do not"
    RELEASED = "not even the open one does"
    BANNED = "none ever will again"


_BEFORE_RUN: dict[type, MemberPresence] = {
    events.ChildWithdrew: MemberPresence.UNSEEN,
    events.ChildPreparing: MemberPresence.PREPARING,
    events.ChildEnrolled: MemberPresence.ENROLLED,
    events.ChildRefused: MemberPresence.REFUSED,
    events.ChildExcused: MemberPresence.EXCUSED,
    events.ChildConnected: MemberPresence.CONNECTED,
    events.ChildDisconnected: MemberPresence.LOST,
}

PRESENCE_TRANSITIONS: dict[MemberPresence, dict[type, MemberPresence]] = {
    # Until it has a stream, a child can be restarted with other data, so all ways are open.
    MemberPresence.UNSEEN: _BEFORE_RUN,
    MemberPresence.PREPARING: _BEFORE_RUN,
    MemberPresence.ENROLLED: _BEFORE_RUN,
    MemberPresence.REFUSED: _BEFORE_RUN,
    MemberPresence.EXCUSED: _BEFORE_RUN,
    # A refusal under the name of a connected child concerns a second process.
    MemberPresence.CONNECTED: {events.ChildDisconnected: MemberPresence.LOST},
    MemberPresence.LOST: {
        events.ChildConnected: MemberPresence.CONNECTED,
        events.KeptCrashing: MemberPresence.SUSPENDED,
    },
    MemberPresence.SUSPENDED: {events.ChildConnected: MemberPresence.CONNECTED},
}

_FROM_ANY_STANDING: dict[type, MemberStanding] = {
    events.ChildAnswered: MemberStanding.AWAITED,
    events.ChildLeft: MemberStanding.RELEASED,
    events.ChildBanned: MemberStanding.BANNED,
}

STANDING_TRANSITIONS: dict[MemberStanding, dict[type, MemberStanding]] = {
    MemberStanding.AWAITED: {**_FROM_ANY_STANDING, events.FellBehind: MemberStanding.OPTIONAL},
    MemberStanding.OPTIONAL: _FROM_ANY_STANDING,
    # A child that is back may need long to catch up, so only a reply makes it awaited.
    MemberStanding.RELEASED: {**_FROM_ANY_STANDING, events.ChildConnected: MemberStanding.OPTIONAL},
    MemberStanding.BANNED: {},
}


@dataclass(eq=False, slots=True)
class MemberState:
    """One child in a `ParentMembership`, which alone changes it. Times are on the machine's clock.

    Attributes:
        name: the child's name.
        is_guest: whether the child is a device of another edge, which may move to this one.
        presence: see `MemberPresence`.
        standing: see `MemberStanding`.
        in_round: whether the child belongs to the open round; always, unless devices can move.
        absence: why the child was last dismissed from a round; "" if it has taken part since.
        failure: the child's last error; "" if it has finished a round or was started again since.
        since: when `presence` last changed.
        first_call_at: when the child began to prepare.
        last_heard_at: when a call or stream of the child last began or ended.
        missed: how many steps or rounds the child has missed in a row.
        restarts: how often the child was started again since it last finished a round.
        bases: the latest consecutive rounds whose starting models the child has received.
        verified_round: the last round for whose starting model the child has replied with the right
            hash; 0 if there is none, or the parent has replaced that model since.
        devices: with `failover`, the devices that are connected to this edge.
        stalled_since: since when the child has too few children of its own; None: it has enough.
        has_worked: whether the connected child has ever had enough children.
    """

    name: str
    is_guest: bool = False
    presence: MemberPresence = MemberPresence.UNSEEN
    standing: MemberStanding = MemberStanding.AWAITED
    in_round: bool = True
    absence: str = ""
    since: float = -math.inf
    first_call_at: float = math.inf
    last_heard_at: float = -math.inf
    missed: int = 0
    restarts: int = 0
    bases: range = range(0)
    verified_round: int = 0
    devices: frozenset[str] = frozenset()
    stalled_since: float | None = None
    has_worked: bool = False
    failure: str = ""

    @property
    def is_connected(self) -> bool:
        """Whether the child's stream is open."""
        return self.presence is MemberPresence.CONNECTED

    @property
    def is_present(self) -> bool:
        """Whether the child is connected or, on a grid without streams, has ever had a base."""
        has_no_stream = self.presence is MemberPresence.UNSEEN
        return self.is_connected or (has_no_stream and self.verified_round > 0)

    @property
    def is_lost(self) -> bool:
        """Whether the child should be connected by now, but is not."""
        return self.presence in (MemberPresence.LOST, MemberPresence.SUSPENDED)
