"""The state machine of a parent: which children take part, whom it waits for, and until when."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from hierfl.membership import events
from hierfl.membership.deadlines import CALL_GAP_S, DEVICE_STARTUP_S, GOODBYE_DURATION_S
from hierfl.membership.events import (
    ChildEvent,
    LogLine,
    ParentAction,
    ParentEvent,
    WithdrawRequests,
)
from hierfl.membership.policy import MembershipPolicy, compute_quorum_size
from hierfl.membership.states import (
    PRESENCE_TRANSITIONS,
    STANDING_TRANSITIONS,
    MemberPresence,
    MemberStanding,
    MemberState,
)

MAX_RESTARTS = 2
"""The number of restarts without a finished round after which a dying child counts as crashing."""


class ParentPhase(Enum):
    """What a parent is doing."""

    IDLE = "nothing has a deadline"
    GATHERING = "it waits for the children with which the run begins"
    RUNNING = "it runs rounds"


class ChildWait(NamedTuple):
    """A parent's wait for one child: its end (infinite: it has none), and a remark for users."""

    child: str
    until: float
    remark: str = ""


class ParentMembership:
    """The children of the cloud, a region or an edge, from their first call to the run's end.

    Only `handle` changes the state. Times are seconds on any monotonic clock. Not thread-safe.

    Args:
        children: the children's names.
        policy: the parameters.
        guests: the devices of other edges that may move to this one.

    Attributes:
        members: the children and guests, by name.
        phase: a `ClockTick` ends `GATHERING`, also if too few children have come.
        quorum: the number of children whose replies close a step or a round.
        min_members: the fewest children with which a round is possible, if devices can move.
        unawaited_count: the number of children whose standing is not `AWAITED`.
    """

    def __init__(
        self, children: Sequence[str], policy: MembershipPolicy, guests: Sequence[str] = ()
    ) -> None:
        self.policy = policy
        standing = MemberStanding.AWAITED if policy.least is None else MemberStanding.OPTIONAL
        self._children = [MemberState(name, standing=standing) for name in children]
        visitors = [MemberState(name, True, standing=standing, in_round=False) for name in guests]
        self.members = {member.name: member for member in (*self._children, *visitors)}
        self.phase = ParentPhase.IDLE
        self.min_members: int | None = None
        self.unawaited_count = 0 if policy.least is None else len(self.members)
        self.quorum = self._count_quorum()
        self._gathering: events.GatheringBegan
        self._has_gathered = False
        self._began_at = 0.0  # of the gathering
        self._enough_since: float | None = None
        self._arrived = set[str]()
        self._last_arrival_at = -math.inf
        self._admits_since: float | None = -math.inf  # None while children are sent away
        self._placed = events.DevicesPlaced(0)
        self._base = events.BaseChosen(0, "", is_change=False)
        self._missing_below: dict[str, frozenset[str]] = {}

    # -- events ----------------------------------------------------------------------------------

    def handle(self, event: ParentEvent, now: float) -> list[ParentAction]:
        """Apply an event, and return what the caller must do."""
        match event:
            case ChildEvent(child):
                return [*self._handle_child(self.members[child], event, now)]
            case events.ClockTick() if self.phase is ParentPhase.GATHERING:
                self._review_gathering(now)
            case events.ClockTick() if self.phase is ParentPhase.RUNNING:
                return [*self._review_round(now)]
            case events.GatheringBegan():
                self._begin_gathering(event, now)
            case events.RunBegan(awaited):
                self._begin_run({*awaited}, now)
            case events.ReportedMissing(node, missing):
                self._missing_below[node] = missing
                self._update_stalls(now)
            case events.DevicesPlaced():
                self._placed = event
            case events.BaseChosen():
                self._choose_base(event)
            case events.RoundOpened(names, min_members):
                self._open_round({*names}, min_members)
            case events.RoundClosed(finishers):
                self._close_round(finishers)
            case events.AdmissionChanged(is_open):
                self._admits_since = now if is_open else None
        return []

    def _handle_child(
        self, member: MemberState, event: ChildEvent, now: float
    ) -> Iterator[LogLine]:
        was_awaited = member.standing is MemberStanding.AWAITED
        self._apply_tables(member, type(event), now)
        match event:
            case events.ChildPreparing():
                member.first_call_at = min(member.first_call_at, now)
                member.last_heard_at = now
            case events.ChildConnected():
                self._missing_below.pop(member.name, None)  # it reports anew
                member.stalled_since = None
                if self.phase is not ParentPhase.GATHERING:
                    self._note_arrival(member, now)
            case events.ChildRestarted():
                member.restarts += 1
                member.failure = ""
                member.bases = range(0)  # it may have lost its disk
            case events.ChildDisconnected():
                yield from self._lose_child(member, now)
            case events.ChildAnswered():
                member.missed = 0
                if not was_awaited and member.standing is MemberStanding.AWAITED:
                    yield LogLine(logging.INFO, f"{member.name} is back")
            case events.ReplyMissed():
                yield from self._note_missed_reply(member, now)
            case events.BaseAcknowledged():
                self._note_acknowledgement(member, event)
            case events.ChildDismissed(_, reason, level):
                yield from self._dismiss(member, reason, level)
            case events.ChildFailed(_, reason) if member.in_round:
                yield from self._note_failure(member, reason, now)
            case events.ReportedDevices(_, devices):
                member.devices = devices

    def _apply_tables(self, member: MemberState, event: type, now: float) -> None:
        """Change a child's presence and standing; no other method does."""
        presence = PRESENCE_TRANSITIONS[member.presence].get(event, member.presence)
        if presence is not member.presence:
            if member.presence in (MemberPresence.CONNECTED, MemberPresence.ENROLLED):
                member.last_heard_at = now
            member.presence = presence
            member.since = now
        standing = STANDING_TRANSITIONS[member.standing].get(event, member.standing)
        if standing is not member.standing:
            self.unawaited_count += member.standing is MemberStanding.AWAITED
            self.unawaited_count -= standing is MemberStanding.AWAITED
            member.standing = standing
            if self.policy.least:
                self.quorum = self._count_quorum()

    @property
    def _awaits_lost_devices(self) -> bool:
        """Whether a lost device is waited for once; devices that can move have their own limits."""
        return self.policy.waits_for_slow_devices and self.min_members is None

    def _lose_child(self, member: MemberState, now: float) -> Iterator[LogLine]:
        member.devices = frozenset()
        if self.policy.least and not self._awaits_lost_devices:
            self._apply_tables(member, events.ChildLeft, now)
        # A child that is back before each deadline would otherwise hold up its round for ever.
        is_crashing = member.restarts >= MAX_RESTARTS and self._admits_since is not None
        if is_crashing and self.policy.suspends_crashing and self.phase is ParentPhase.RUNNING:
            self._apply_tables(member, events.KeptCrashing, now)
            yield LogLine(logging.WARNING, self.explain_suspension(member, now))

    def _note_missed_reply(self, member: MemberState, now: float) -> Iterator[LogLine]:
        member.missed += 1
        if member.is_lost and self._awaits_lost_devices:  # it has had its one wait
            self._apply_tables(member, events.ChildLeft, now)
        elif member.standing is MemberStanding.AWAITED and member.missed >= self.policy.max_missed:
            self._apply_tables(member, events.FellBehind, now)
            text = "is late: steps do not wait for it until it replies in time"
            yield LogLine(logging.WARNING, f"{member.name} {text}")

    def _note_failure(self, member: MemberState, reason: str, now: float) -> Iterator[LogLine]:
        """Treat a child that has failed like one that is off, unless too many have failed.

        In that case the child stays in the round, which ends with its error: a mistake in the task
        makes all devices fail, and waiting would only hide it.
        """
        member.failure = reason or "it has failed"
        if self.policy.least:
            self._apply_tables(member, events.FellBehind, now)
        if self.min_members is None or not (self.policy.fails_over or self.policy.least):
            return
        others = (sibling for sibling in self.members.values() if sibling is not member)
        if (
            sum(sibling.in_round or self._may_return(sibling) for sibling in others)
            >= self.min_members
        ):
            yield from self._dismiss(member, reason, logging.ERROR)

    def _may_return(self, member: MemberState) -> bool:
        """Return whether a child that is out of the open round is expected in a later one."""
        has_joined = member.name not in self.policy.later or member.last_heard_at > -math.inf
        return self.policy.fails_over and has_joined and not (member.is_guest or member.failure)

    def _note_arrival(self, member: MemberState, now: float) -> None:
        # Only a first arrival prolongs a wait, so that a crashing child cannot.
        if member.name not in self._arrived and not member.is_guest:
            self._arrived.add(member.name)
            self._last_arrival_at = now

    # -- children that lack children -------------------------------------------------------------

    def _update_stalls(self, now: float) -> None:
        for member in self._children:
            if self._is_stalled(member.name):
                if member.stalled_since is None:
                    member.stalled_since = now
            elif member.name in self._missing_below:
                member.stalled_since = None
                member.has_worked |= member.is_connected

    def _is_stalled(self, node: str) -> bool:
        """Return whether a node has reported too few working children for a round."""
        if node not in self._missing_below or node not in self.policy.needs:
            return False
        children, needed = self.policy.needs[node]
        missing = self._missing_below[node]
        return sum(not (child in missing or self._is_stalled(child)) for child in children) < needed

    def _lacks_devices(self, member: MemberState) -> bool:
        """With `failover`, return whether a child is an edge with too few devices and guests."""
        children, needed = self.policy.needs.get(member.name, ((), 0))
        return self.policy.needs.keys().isdisjoint(children) and len(member.devices) < needed

    def _are_elsewhere(self, devices: Collection[str]) -> bool:
        """Return whether all of these devices are connected to some edge."""
        return all(any(name in edge.devices for edge in self._children) for name in devices)

    # -- before the run --------------------------------------------------------------------------

    def _begin_gathering(self, event: events.GatheringBegan, now: float) -> None:
        self.phase = ParentPhase.GATHERING
        self._gathering = event
        self._has_gathered = True
        self._began_at = now
        self._enough_since = None
        self._arrived.clear()

    def _is_ready(self, member: MemberState) -> bool:
        if not self._gathering.needs_streams:
            return member.presence is MemberPresence.ENROLLED
        return member.is_connected and not (self.policy.fails_over and self._lacks_devices(member))

    def _may_come(self, member: MemberState) -> bool:
        """Return False for a child that is known to add nothing to the start of the run."""
        if member.presence in (MemberPresence.EXCUSED, MemberPresence.REFUSED):
            return False
        below = self.policy.needs.get(member.name)
        return not (below and self._are_elsewhere(below[0]))

    def _review_gathering(self, now: float) -> None:
        start = self._gathering.policy
        ready = [member for member in self._children if self._is_ready(member)]
        for member in ready:
            self._note_arrival(member, now)
        possible = sum(member.presence is not MemberPresence.EXCUSED for member in self._children)
        if len(ready) < min(start.target_children, possible):
            self._enough_since = None  # if a child leaves during the grace, the timeout applies
        elif self._enough_since is None:
            self._enough_since = now
        if all(wait.until <= now for wait in self._iter_start_waits()):
            self.phase = ParentPhase.IDLE
            self._arrived.clear()

    def _iter_start_waits(self) -> Iterator[ChildWait]:
        start = self._gathering.policy
        missing = [member for member in self._children if not self._is_ready(member)]
        has_minimum = len(self._children) - len(missing) >= start.min_children
        for member in missing:
            if member.presence is MemberPresence.EXCUSED:
                continue
            if not has_minimum or self._may_come(member):
                yield self._plan_start_wait(member)
            elif member.presence is not MemberPresence.REFUSED:
                # Its devices may have left it only because this parent was late.
                yield ChildWait(member.name, self._began_at + self.policy.deadlines.settling)

    def _plan_start_wait(self, member: MemberState) -> ChildWait:
        start = self._gathering.policy
        until = self._began_at + start.timeout
        if self._enough_since is not None:
            since = self._enough_since
            grace = 0.0 if member.name in start.optional else start.grace
            if member.name in start.expected and not member.is_lost:
                grace = max(grace, DEVICE_STARTUP_S)
            if self.policy.fails_over or member.name in start.expected:
                since = max(since, self._last_arrival_at)
            until = min(until, since + grace)
        is_preparing = (
            member.presence is MemberPresence.PREPARING and not self._gathering.needs_streams
        )
        if is_preparing and member.stalled_since is None:
            # The child's own wait ends first, so one missing device does not cost its whole edge.
            until = max(until, member.first_call_at + self.policy.deadlines.preparation)
            if member.name not in self.policy.needs:
                return ChildWait(member.name, until, "is loading its data")
        elif member.presence is MemberPresence.UNSEEN and member.first_call_at < math.inf:
            # A child has no call for a moment, between its preparation and its enrolment.
            limits = self.policy.deadlines
            until = max(
                until, min(member.since + CALL_GAP_S, member.first_call_at + limits.preparation)
            )
        return ChildWait(member.name, until)

    def _begin_run(self, awaited: Collection[str], now: float) -> None:
        self.phase = ParentPhase.RUNNING
        for member in self._children:
            if member.is_connected:
                if member.name in awaited:
                    self._apply_tables(member, events.ChildAnswered, now)
            elif self._has_missed_start(member):
                self._apply_tables(member, events.ChildDisconnected, now)
                if self.policy.has_partial_quorum:
                    self._apply_tables(member, events.FellBehind, now)

    def _has_missed_start(self, member: MemberState) -> bool:
        """Return whether a child that is not connected has had its time to come."""
        if not self._has_gathered:
            return False
        return self._gathering.needs_streams or member.presence is not MemberPresence.ENROLLED

    # -- during the run --------------------------------------------------------------------------

    def _choose_base(self, base: events.BaseChosen) -> None:
        is_same = (base.round, base.hash) == (self._base.round, self._base.hash)
        is_successor = base.is_change and base.round == self._base.round + 1
        if not (is_same or is_successor):
            for member in self.members.values():
                member.verified_round = 0
        self._base = base

    def _note_acknowledgement(self, member: MemberState, ack: events.BaseAcknowledged) -> None:
        first = member.bases.start if ack.round - 1 in member.bases else ack.round
        member.bases = range(first, ack.round + 1)
        if ack.takes_part:
            member.absence = ""
            member.verified_round = ack.round

    def _open_round(self, names: Collection[str], min_members: int) -> None:
        for member in self.members.values():
            member.in_round = member.name in names
        self.min_members = min_members
        self.quorum = self._count_quorum()

    def _close_round(self, finishers: Collection[str]) -> None:
        for member in map(self.members.__getitem__, finishers):
            member.restarts = 0
            if member.in_round:
                member.failure = ""

    def _dismiss(
        self, member: MemberState, reason: str, level: int = logging.WARNING
    ) -> Iterator[LogLine]:
        if not member.absence:
            yield LogLine(level, f"going on without {member.name}: {reason}")
        member.absence = reason or "it takes no part"
        member.in_round = False
        self.quorum = self._count_quorum()

    def _review_round(self, now: float) -> Iterator[ParentAction]:
        for name, until, reason in [*self._iter_round_deadlines()]:
            if until > now:
                continue
            if self.policy.fails_over:
                yield from self._dismiss(self.members[name], reason)
                yield WithdrawRequests(name)
            else:
                self._apply_tables(self.members[name], events.ChildLeft, now)
                yield LogLine(logging.WARNING, f"{name} is not waited for until it replies again")

    def _iter_round_deadlines(self) -> Iterator[ChildWait]:
        """Yield when and why the open round goes on without each child that cannot work."""
        policy = self.policy
        if policy.fails_over:  # an edge with too few devices says so itself
            for member in self.members.values():
                if member.in_round and not member.is_connected:
                    yield ChildWait(member.name, *self._plan_dismissal(member))
        elif policy.least and self._awaits_lost_devices:
            # They count for the quorum, so without this limit a wait might never reach it.
            for member in self._children:
                if member.is_lost and member.standing is MemberStanding.AWAITED:
                    yield ChildWait(member.name, member.since + policy.deadlines.restart)
        elif (policy.least or policy.has_partial_quorum) and self.min_members is None:
            limits = policy.deadlines
            for member in self._children if policy.needs else ():
                is_covered = member.standing in (MemberStanding.AWAITED, MemberStanding.OPTIONAL)
                if is_covered and member.is_lost and not policy.waits_for_slow:
                    # The wait for the first or the final model would last until the timeout.
                    yield ChildWait(member.name, member.since + limits.restart)
                elif is_covered and member.stalled_since is not None:
                    limit = limits.stall if member.has_worked else limits.first_stall
                    yield ChildWait(member.name, max(member.stalled_since, member.since) + limit)

    def _plan_dismissal(self, member: MemberState) -> tuple[float, str]:
        """With `failover`, return when and why a round goes on without a disconnected child."""
        limits = self.policy.deadlines
        since = self._admits_since
        if since is None:
            return -math.inf, "this edge has released it"
        if member.name in self._placed.behind:
            return -math.inf, "it is still not connected"
        is_known = member.presence is MemberPresence.ENROLLED or member.last_heard_at > -math.inf
        # After round 1, a device that is not behind has taken part, if only before a restart.
        is_known |= self._placed.round > 1 and not self.policy.needs
        if member.name in self.policy.later and not is_known:
            return -math.inf, "it has not joined"
        devices = self._placed.by_edge.get(member.name)
        if devices is not None and self._are_elsewhere(devices):
            limit = max(limits.move, limits.settling if self._placed.round == 1 else 0.0)
            at = -math.inf if member.is_lost else since + limit
            return at, "its devices are at other edges"
        limit = limits.reconnection
        if member.is_lost:
            since = max(since, member.since)
        elif self._placed.round > 1 or self.policy.has_minimum:
            limit = max(limit, limits.first_connection)
        else:
            since = max(since, self._last_arrival_at)
            limit = max(limit, limits.arrival)
            if member.presence is MemberPresence.ENROLLED:  # it is building its model
                limit = max(limit, min(DEVICE_STARTUP_S, limits.start))
        return since + limit, f"it has not been connected for {limit:g} s"

    def _count_quorum(self) -> int:
        if self.min_members is not None:
            return self.count_needed_answers(
                sum(member.in_round for member in self.members.values())
            )
        least = self.policy.least or 0
        present = len(self.members) - (self.unawaited_count if least else 0)
        return max(least, compute_quorum_size(self.policy.quorum, present))

    # -- questions -------------------------------------------------------------------------------

    def count_needed_answers(self, asked: int) -> int:
        """Return how many of `asked` children that are waited for must answer."""
        if self.min_members is None:
            return self.quorum
        return max(self.min_members, compute_quorum_size(self.policy.quorum, asked))

    def find_next_deadline(self, now: float) -> float:
        """Return when the next `ClockTick` is due, unless another event comes first."""
        if self.phase is ParentPhase.GATHERING:
            return max([now, *(wait.until for wait in self._iter_start_waits())])
        waits = self._iter_round_deadlines() if self.phase is ParentPhase.RUNNING else ()
        return max(now, min((wait.until for wait in waits), default=math.inf))

    def is_settling(self, now: float) -> bool:
        """Return whether the first round waits for devices to get from other edges to their own.

        Edges admit nobody before their parent is there. So if that parent was late, devices are
        calling all edges, and chance decides which answers first.
        """
        if self._placed.round != 1:
            return False
        for name, devices in self._placed.by_edge.items():
            edge = self.members[name]
            is_new = edge.is_connected and now < edge.since + self.policy.deadlines.settling
            if is_new and any(
                self._are_elsewhere([device]) for device in {*devices} - edge.devices
            ):
                return True
        return False

    def explain_absence(self, member: MemberState, now: float) -> str:
        """Return why a round that begins now leaves a child out; "" if it does not."""
        if member.is_connected or not self.policy.fails_over:
            return ""
        at, reason = self._plan_dismissal(member)
        return reason if at <= now else ""

    def explain_suspension(self, member: MemberState, now: float) -> str:
        """Return why a child may not open a stream now; "" if it may."""
        seconds = self.policy.deadlines.suspension
        if member.presence is not MemberPresence.SUSPENDED or now >= member.since + seconds:
            return ""
        return f"{member.name} {_describe_restarts(member)}, and is left out for {seconds:g} s"

    def measure_absences(self, names: Sequence[str], waited: float, now: float) -> dict[str, float]:
        """Return the seconds that count against `patience`, for the expected ones of `names`.

        Args:
            names: the children that have not answered in a wait without a quorum.
            waited: the duration of that wait so far.
            now: the time.
        """
        absences = {}
        for member in map(self.members.__getitem__, names):
            if member.is_connected:
                absences[member.name] = waited if self.policy.is_strict else 0.0
            elif member.is_lost:
                absences[member.name] = min(waited, now - member.since)
        return absences

    def list_waits(self, now: float) -> list[ChildWait]:
        """Return the children that hold this parent up because they cannot work, for users."""
        if self.phase is ParentPhase.GATHERING:
            return [wait for wait in self._iter_start_waits() if wait.until > now]
        if self.phase is ParentPhase.IDLE:
            return []
        ends = self._find_wait_ends(now)
        waits = {name: ChildWait(name, until) for name, until in ends.items()}
        for name, member in self.members.items():
            is_covered = name in ends or (member.is_connected and member.in_round)
            if member.restarts >= MAX_RESTARTS and is_covered:
                waits[name] = ChildWait(name, ends.get(name, math.inf), _describe_restarts(member))
        return [*waits.values()]

    def _find_wait_ends(self, now: float) -> dict[str, float]:
        """Return until when the open round waits for each child that cannot work, by name."""
        policy = self.policy
        ends = {name: until for name, until, _ in self._iter_round_deadlines() if until > now}
        unable = [member for member in self.members.values() if self._is_unable(member)]
        if not policy.fails_over:
            for member in unable:
                if member.is_lost and member.missed:  # a round has gone on without it already
                    ends.pop(member.name, None)
        is_blocked = len(self.members) - len(unable) < self._count_fewest_members()
        for member in unable:
            if not member.is_guest and (is_blocked or self._awaits_beyond_quorum(member)):
                ends[member.name] = member.since + policy.patience if member.is_lost else math.inf
        return ends

    def _awaits_beyond_quorum(self, member: MemberState) -> bool:
        """Return whether a child that cannot work is waited for although the others suffice."""
        is_awaited = self.policy.waits_for_slow and member.standing is MemberStanding.AWAITED
        return is_awaited and not self.policy.fails_over

    def list_spared_children(self, now: float) -> list[str]:
        """Return the edges and regions that cannot work, and without which this parent goes on."""
        if self.phase is not ParentPhase.RUNNING or not self.policy.needs:
            return []
        awaited = {wait.child for wait in self.list_waits(now)}
        unable = (member.name for member in self._children if self._is_unable(member))
        return [name for name in unable if name in self.policy.needs and name not in awaited]

    def list_children_without_model(self, round_: int, now: float) -> list[str]:
        """Return the children that are likely to ask for the run's model, the base of a round.

        These children lack the model, or may miss the goodbye, without which they cannot tell which
        base is the run's model.
        """

        def will_have_model(member: MemberState) -> bool:
            is_up_to_date = member.bases.stop > self._base.round
            return round_ in member.bases and member.is_connected and is_up_to_date

        return [
            name
            for name, member in self.members.items()
            if not will_have_model(member) and self._may_call(member, now)
        ]

    def _may_call(self, member: MemberState, now: float) -> bool:
        if member.is_connected:  # with `mobility`, a device is connected to all of its edges
            return member.in_round or self.policy.fails_over
        was_just_here = not member.is_guest and now - member.last_heard_at < GOODBYE_DURATION_S
        return was_just_here or bool(self.explain_suspension(member, now))

    def _is_unable(self, member: MemberState) -> bool:
        if not member.is_connected:
            return True
        if self.policy.fails_over:
            return bool(member.absence) and member.name in self.policy.needs
        return member.stalled_since is not None

    def _count_fewest_members(self) -> int:
        if self.policy.fails_over:
            return self.min_members or 1
        return self.policy.least or self.quorum


def _describe_restarts(member: MemberState) -> str:
    return f"was started again {member.restarts} times without finishing a round"
