"""Flower's `Grid` over the children of one parent: the part that all transports share.

`RequestTracker` sends Flower messages and matches each reply with its request. `PendingReplies`
yields the replies to one batch of messages, and `StepEventIterator` waits for a round's steps. A
subclass of `BaseGrid` sends the bytes. Other threads hand over what they receive through the
`CallInbox` of the waiting thread.
"""

from __future__ import annotations

import logging
import math
import sys
import uuid
from abc import abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import count
from typing import Any, NamedTuple, override

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from hierfl.errors import RunFailed
from hierfl.link.exchange import (
    MessageExchange,
    PushedMessages,
    get_max_disconnected_s,
    resolve_message_ids,
)
from hierfl.link.flower_compat import (
    MessageSerializer,
    Run,
    count_payload_bytes,
    ensure_task_identity,
    frame_to_message,
    make_error_reply,
    set_message_id,
)
from hierfl.link.frames import WireFrame
from hierfl.link.loop import CallInbox, GridLoop
from hierfl.link.network_meter import NetworkMeter
from hierfl.link.roster import ChildRecord, ChildRoster, ExclusionLevel
from hierfl.link.steps import StepExchange, StepRound, StepTransport
from hierfl.link.traffic import FaultCounts
from hierfl.membership.pacing import ExchangePace
from hierfl.membership.states import MemberStanding

log = logging.getLogger(__name__)

DEFAULT_RUN_ID = 1
"""The run id in Flower's messages outside Flower's own engine."""

_NO_WAIT = -math.inf
"""A deadline in the past: do not wait."""


MessageBatch = Sequence[tuple[ChildRecord, str, WireFrame]]
"""Flower messages: the receiver, the message id and the frame of each."""


class BaseGrid(Grid, StepTransport):
    """Flower's `Grid` for one parent and its children; subclasses provide the transport.

    One thread at a time may push and pull, and run steps.

    Args:
        roster: the children.
        loop: the event loop that runs the steps; None: the waiting thread runs them itself.
        inbox: the call queue and clock of the waiting thread; None: a new one in real time.

    Attributes:
        roster: the children.
        names: the children's names by node id.
        ledger: counts the bytes sent to and received from each child.
        meter: counts the IP bytes on all links below; None without hierfl's own connections.
        exchange: runs the steps.
        requests: sends Flower messages and matches their replies.
        best: the round whose base was the run's best model, sent to the children in the final
            goodbye; 0: unknown, or the last round.
    """

    wakes_on_reply = True
    """`send_and_receive` returns as soon as the last reply is there, so nobody need poll."""

    def __init__(
        self, roster: ChildRoster, loop: GridLoop | None = None, inbox: CallInbox | None = None
    ) -> None:
        ensure_task_identity(DEFAULT_RUN_ID)
        self.roster = roster
        self.names = roster.names
        self.ledger = roster.ledger
        self.meter: NetworkMeter | None = None
        self.best = 0
        self._inbox = inbox or CallInbox()
        self.requests = RequestTracker(roster, self, self._inbox)
        self.exchange = StepExchange(loop or self._inbox, self, roster, self._inbox.now)
        self._run: Run | None = None
        self._pushed = PushedMessages()

    @property
    def has_quorum(self) -> bool:
        """Whether a quorum says which children an exchange needs."""
        return self.roster.quorum > 0

    # -- Flower's Grid ---------------------------------------------------------------------------

    @override
    def set_run(self, run: Run) -> None:
        """Set the run that this grid operates in."""
        self._run = run

    @property
    @override
    def run(self) -> Run:
        """The run that this grid operates in; an empty one until `set_run`."""
        return self._run or Run.create_empty(DEFAULT_RUN_ID)

    @override
    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        """Create a message for one child."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    @override
    def get_node_ids(self) -> list[int]:
        """Return the node ids of the children that are connected or needed for a quorum.

        A loop that polls for replies gives up on nodes that are not listed. So a child that is
        being restarted stays listed while the quorum of pushed messages needs its reply.
        """
        needed = self._pushed.get_needed_nodes()
        return [node for node in self.names if self.is_attached(node) or node in needed]

    @override
    def get_nodes(self) -> list[Any]:
        """Return a `NodeInfo` with the status "online" for each node of `get_node_ids`."""
        return describe_listed_nodes(self)

    @override
    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send messages, and return their ids.

        Raises:
            ValueError: if the receiver of a message is not a child of this parent.
        """
        messages = list(messages)
        if not messages:
            return []
        return self._pushed.add(messages, self.start_exchange(messages, None, pushed=True))

    @override
    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> list[Message]:
        """Return the replies that have arrived, without waiting.

        If a quorum has ended an exchange without some replies, error replies take their places.

        Args:
            reply_to_message_ids: the messages whose replies are returned; None: all.
            message_ids: Flower's deprecated alias of `reply_to_message_ids`.

        Raises:
            TypeError: if both arguments are given.
        """
        # Process all that other threads have received so far.
        while self._inbox.run_one(_NO_WAIT):
            pass
        return self._pushed.pull(resolve_message_ids(reply_to_message_ids, message_ids))

    @override
    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Send messages, wait until their exchange is over, and return the replies by node id.

        A strategy that adds floats in this order gets the same bits in every run and on every
        transport, whatever the order of arrival or of its node sampling.
        """
        replies = self.start_exchange(list(messages), timeout).collect(wait=True)
        return sorted(replies, key=lambda reply: reply.metadata.src_node_id)

    # -- beyond Flower's Grid --------------------------------------------------------------------

    def start_exchange(
        self, messages: list[Message], timeout: float | None, *, pushed: bool = False
    ) -> MessageExchange:
        """Send messages, and return an object from which their replies can be collected.

        Args:
            messages: the messages, which get their ids.
            timeout: seconds after which a quorum of replies ends the exchange; None: no limit.
            pushed: whether the messages come from `push_messages`.
        """
        return self.stream(messages, timeout=timeout)

    def stream(
        self,
        messages: Iterable[Message],
        *,
        timeout: float | None = None,
        pace: ExchangePace | None = None,
    ) -> PendingReplies:
        """Send messages and iterate over their replies as they arrive; see `PendingReplies`."""
        return PendingReplies(self.requests, messages, timeout, pace)

    def stop_awaiting(self, name: str) -> None:
        """Let the open wait for messages go on without a child; may be called from any thread."""
        if self.roster[name].member.standing is not MemberStanding.RELEASED:
            log.warning("%s is not waited for until it replies again", name)
            self.roster.stop_awaiting(name)
            self._inbox.call(lambda: None)  # wakes the waiting thread

    def steps(self, round_: StepRound, timeout: float) -> StepEventIterator:
        """Run a round's voting steps; iterate over the result to wait for their end."""
        return StepEventIterator(self.requests, self.exchange, round_, timeout)

    def wait_for_event(self, deadline: float) -> bool:
        """Wait for children between two exchanges; see `CallInbox.run_one`.

        The wait does not count as working time of this node.
        """
        clock = self.roster.usage.clock
        clock.set_waiting(self, True)
        try:
            return self._inbox.run_one(deadline)
        finally:
            clock.set_waiting(self, False)

    def now(self) -> float:
        """Return the parent's clock in seconds: monotonic time, or virtual time in a simulation."""
        return self._inbox.now()

    def faults(self) -> FaultCounts:
        """Return the counts of faults so far, except devices' abstentions from votes."""
        return self.roster.faults.get_counts()

    def abort(self, reason: str) -> None:
        """Raise RunFailed in the thread that waits for replies; may be called from any thread."""
        self._inbox.call(_raise_run_failed, reason)

    def dismiss(self, node_id: int, reason: str) -> None:
        """Go on with the open round without a child; call this in the thread that waits."""
        child = self.roster.of(node_id)
        self.roster.dismiss(child, reason)
        self._withdraw_requests(child)

    def _withdraw_requests(self, child: ChildRecord) -> None:
        self.requests.withdraw_requests(child)
        self.exchange.thread.call(self.exchange.drop_child, child.node_id, child.member.absence)

    @override
    def suspend(self, node_id: int, reason: str) -> bool:
        child = self.roster.of(node_id)
        exclusion = self.roster.violation(child.name, reason)
        self._disconnect(child, reason, exclusion)
        if exclusion is ExclusionLevel.RUN:
            # Requests and steps may belong to different threads; each is told in its own.
            self._inbox.call(self.requests.fail_requests, child)
            self.exchange.thread.call(self.exchange.drop_child, node_id, child.reason)
        return exclusion is ExclusionLevel.RUN

    def prepare_votes(self, messages: Sequence[Message], timeout: float, gather_s: float) -> None:
        """Let a subclass prepare a vote for messages that are about to be sent.

        See `VoteExchange.open_vote` in `hierfl.flower.link.vote_exchange`.
        """

    @abstractmethod
    def send(self, batch: MessageBatch) -> None:
        """Send a batch of serialized Flower messages to their children."""

    def drop(self, message_ids: Collection[str]) -> None:
        """Remove messages that are not sent yet, and pass their ids to `forget_unsent`."""

    @abstractmethod
    def _disconnect(self, child: ChildRecord, reason: str, exclusion: ExclusionLevel) -> None:
        """Disconnect a child that violated the protocol."""


def describe_listed_nodes(grid: Grid) -> list[Any]:
    """Return Flower's `NodeInfo` for each id of a grid's own `get_node_ids`.

    As on Flower's grids, the result has a length, and each listed node is online.
    """
    nodes = list(Grid.get_nodes(grid))
    for node in nodes:
        node.status = "online"
    return nodes


def _raise_run_failed(reason: str) -> None:
    raise RunFailed(reason)


class StepEventIterator(Iterator[Message | int]):
    """Waits for the end of a round's steps, which run in another thread.

    The iterator yields the node id of each child that lacks the round's base, so that the caller
    can send the base with `ask`. It also yields the replies to these messages. If the round fails,
    it raises the error.

    Args:
        requests: sends the messages with the base.
        exchange: runs the steps.
        round_: see `StepExchange.start`.
        timeout: see `StepExchange.start`.
    """

    def __init__(
        self, requests: RequestTracker, exchange: StepExchange, round_: StepRound, timeout: float
    ) -> None:
        self._requests = requests
        self._exchange = exchange
        self._events: deque[Any] = deque()  # replies, and what `StepEventCallback` receives
        self._sent: list[str] = []
        self.call(exchange.start, round_, timeout, self._post_event)

    def _post_event(self, event: int | Exception | None) -> None:
        self._requests.inbox.call(self._events.append, event)

    def ask(self, messages: Iterable[Message]) -> None:
        """Send the model that the round starts from to children that lack it.

        The iterator yields the replies to these messages.
        """
        # If slow devices can be left behind, only their votes show whether they are fast enough.
        pace = ExchangePace() if self._requests.roster.has_partial_quorum else None
        self._sent += self._requests.send_requests(messages, self._events, pace=pace)

    def has_base(self, node_id: int) -> None:
        """Resume the steps for a child that has now received the round's base model."""
        self.call(self._exchange.resume_child, node_id)

    def lose(self, node_id: int, reason: str) -> None:
        """Continue the round without a child that failed to receive the round's starting model."""
        self.call(self._exchange.drop_child, node_id, reason)

    def call(self, function: Callable[..., object], *args: object) -> None:
        """Schedule a function in the thread that runs the steps."""
        self._exchange.thread.call(function, *args)

    @override
    def __next__(self) -> Message | int:
        """Return the node id of the next child that lacks the base model, or the next reply."""
        while not self._events:
            self._requests.inbox.run_one(math.inf)
        if not isinstance(self._events[0], Message | int):
            # An error or None ends the round. It stays queued, so later calls end likewise.
            raise self._events[0] or StopIteration
        event: Message | int = self._events.popleft()
        return event

    def __enter__(self) -> StepEventIterator:
        return self

    def __exit__(self, *error: object) -> None:
        self.call(self._exchange.stop)
        self._requests.abandon_requests(self._sent)


class _RequestTiming(NamedTuple):
    """When a message was sent, and how the time of its reply is judged.

    Attributes:
        sent_at: the time of sending, by `CallInbox.now`.
        timeout: the seconds within which a reply is in time.
        pace: judges the reply instead; None: the timeout does.
    """

    sent_at: float
    timeout: float
    pace: ExchangePace | None


class _OpenRequest(NamedTuple):
    """A Flower message that was sent and has no reply yet.

    Attributes:
        child: the receiver.
        message: the request.
        frame: the frame with the request.
        replies: the queue for its reply.
        timing: decides whether the reply is in time.
        uncounted_bytes: the payload size, if the receiver may never connect; the request is then
            counted when its reply arrives. None: already counted.
    """

    child: ChildRecord
    message: Message
    frame: WireFrame
    replies: deque[Message]
    timing: _RequestTiming
    uncounted_bytes: int | None


class RequestTracker:
    """Sends messages, and puts each reply into the queue of its request. Not thread-safe.

    Args:
        roster: the children.
        transport: sends the messages.
        inbox: the calls of other threads, which must run while the thread waits for replies.
    """

    def __init__(self, roster: ChildRoster, transport: BaseGrid, inbox: CallInbox) -> None:
        self.roster = roster
        self.inbox = inbox
        self._transport = transport
        self._open_requests: dict[str, _OpenRequest] = {}  # by message id, in the order of sending
        self._abandoned: dict[str, tuple[ChildRecord, _RequestTiming]] = {}  # by message id
        self._serial = count()
        # A prefix of message ids. Children cache replies by id, so a restarted parent must not
        # repeat the ids of its predecessor.
        self._instance = uuid.uuid4().hex[:8]

    def send_requests(
        self,
        messages: Iterable[Message],
        replies: deque[Message],
        timeout: float = math.inf,
        pace: ExchangePace | None = None,
        gather_s: float = 0.0,
    ) -> list[str]:
        """Send messages, and return their ids; replies are appended to `replies`.

        A content that several messages share is serialized once. Messages to children that are
        excluded from the run are not sent, and get error replies. For `gather_s`, see
        `VoteExchange.open_vote`.

        Raises:
            ValueError: if the receiver of a message is not a child of this parent.
        """
        messages = list(messages)
        roster = self.roster
        for message in messages:
            if message.metadata.dst_node_id not in roster.names:
                raise ValueError(f"no child has the node id {message.metadata.dst_node_id}")
        timing = _RequestTiming(self.inbox.now(), timeout, pace)
        serializer = MessageSerializer()
        batch = []
        for message in messages:
            child = roster.of(message.metadata.dst_node_id)
            message_id = f"{self._instance}-{next(self._serial)}"
            set_message_id(message, message_id)
            if child.is_banned:
                replies.append(_make_exclusion_reply(child, message))
                continue
            if not child.member.in_round:
                replies.append(make_error_reply(message, child.member.absence))
                continue
            frame, payload = serializer.serialize(message)
            sent = not (roster.least or pace) or self.is_attached(child)
            uncounted = None if sent else payload
            self._open_requests[message_id] = _OpenRequest(
                child, message, frame, replies, timing, uncounted
            )
            if sent:
                roster.ledger.add(child.name, "down", payload=payload, message=len(frame))
            batch.append((child, message_id, frame))
        if batch:
            self._update_work_clock()
            queued = [self._open_requests[message_id].message for _, message_id, _ in batch]
            self._transport.prepare_votes(queued, timeout, gather_s)
            self._transport.send(batch)
        return [message.metadata.message_id for message in messages]

    def _update_work_clock(self) -> None:
        self.roster.usage.clock.set_waiting(self, bool(self._open_requests))

    def is_attached(self, child: ChildRecord) -> bool:
        """Return whether a child is connected."""
        return self._transport.is_attached(child.node_id)

    def abandon_requests(self, message_ids: Iterable[str], max_backlog: int = 0) -> None:
        """Stop waiting for the replies to these messages; count the open ones as missed.

        No child has missed anything if the wait ends because this process is being stopped.

        Args:
            message_ids: the messages.
            max_backlog: if 0, messages that are not sent yet are dropped. Otherwise a connected
                child still gets them, in order; beyond this number, its whole backlog is dropped.
        """
        given_up = {
            message_id: self._open_requests.pop(message_id)
            for message_id in message_ids
            if message_id in self._open_requests
        }
        self._update_work_clock()
        is_stopped = isinstance(sys.exception(), KeyboardInterrupt)  # also raised for SIGTERM
        dropped = set[str]()
        for message_id, request in given_up.items():
            child = request.child
            # Remembered, so that a late reply is not mistaken for a protocol violation.
            self._abandoned[message_id] = child, request.timing
            child.overdue.add(message_id)
            if not is_stopped:
                self.roster.missed(child.name)
            if not max_backlog:
                dropped.add(message_id)
            elif len(child.overdue) > max_backlog or not self.is_attached(child):
                dropped |= child.overdue
        if dropped:
            self._transport.drop(dropped)

    def forget_unsent(self, message_ids: Iterable[str]) -> None:
        """Note that some abandoned requests were not sent, so that no late reply can come."""
        for message_id in message_ids:
            if (abandoned := self._abandoned.pop(message_id, None)) is not None:
                abandoned[0].overdue.discard(message_id)

    def receive_reply(
        self, child: ChildRecord, frame: WireFrame, arrived_at: float | None = None
    ) -> None:
        """Parse a child's reply and queue it for its request; suspend the child if invalid.

        Args:
            child: the sender.
            frame: the reply.
            arrived_at: when another thread has received it, by `CallInbox.now`; None: now.
        """
        if child.exclusion is not None:
            return
        try:
            reply = frame_to_message(frame)
            self._match_reply(child, reply, self.inbox.now() if arrived_at is None else arrived_at)
        except ValueError as error:
            self.handle_violation(child, str(error))
        else:
            payload = count_payload_bytes(reply.content) if reply.has_content() else 0
            self.roster.ledger.add(child.name, "up", payload=payload, message=len(frame))

    def handle_violation(self, child: ChildRecord, reason: str) -> None:
        """Suspend a child, and repeat the request that it was processing, unless it is banned."""
        if not self._transport.suspend(child.node_id, reason):
            for message_id in self._list_open_ids(child)[:1]:
                self._transport.send([(child, message_id, self._open_requests[message_id].frame)])

    def fail_requests(self, child: ChildRecord) -> None:
        """Give all messages to a child that is excluded from the run an error reply."""
        for request in map(self._open_requests.pop, self._list_open_ids(child)):
            request.replies.append(_make_exclusion_reply(child, request.message))
        self._update_work_clock()

    def withdraw_requests(self, child: ChildRecord, reason: str = "") -> None:
        """Give all messages to a dismissed child an error reply; its own replies count as late."""
        message_ids = self._list_open_ids(child)
        for request in map(self._open_requests.__getitem__, message_ids):
            request.replies.append(
                make_error_reply(request.message, reason or child.member.absence)
            )
        self.abandon_requests(message_ids)

    def _list_open_ids(self, child: ChildRecord) -> list[str]:
        return [id_ for id_, request in [*self._open_requests.items()] if request.child is child]

    def _match_reply(self, child: ChildRecord, reply: Message, arrived_at: float) -> None:
        """Queue a reply for its request; raise ValueError if it matches no request."""
        roster = self.roster
        request_id = reply.metadata.reply_to_message_id
        if reply.metadata.src_node_id != child.node_id:
            raise ValueError("it replied in the name of another node")
        if (request := self._open_requests.get(request_id)) is None:
            if request_id not in self._abandoned or self._abandoned[request_id][0] is not child:
                raise ValueError("it replied to a request that it did not get")
            _, timing = self._abandoned.pop(request_id)
            child.overdue.discard(request_id)
            self._judge_reply(child, reply, timing, arrived_at, is_counted=False)
            roster.faults.add("late")
            log.info("late reply from %s", child.label)
            return
        if request.child is not child:
            raise ValueError(f"it replied to a request to {request.child.name}")
        if _describe_subject(reply) != _describe_subject(request.message):
            expected = _describe_subject(request.message)
            raise ValueError(f"it replied to {expected} with {_describe_subject(reply)}")
        del self._open_requests[request_id]
        self._update_work_clock()
        child.overdue.clear()  # a child replies in order, so it has no earlier message left
        self._judge_reply(child, reply, request.timing, arrived_at, is_counted=True)
        request.replies.append(reply)
        if request.uncounted_bytes is not None:
            roster.ledger.add(
                child.name, "down", payload=request.uncounted_bytes, message=len(request.frame)
            )

    def _judge_reply(
        self,
        child: ChildRecord,
        reply: Message,
        timing: _RequestTiming,
        arrived_at: float,
        is_counted: bool,
    ) -> None:
        """Record whether a child was in time, even if faster ones have ended the wait."""
        pace = timing.pace
        if pace is not None:
            # The time that the child has spent on earlier requests says nothing about this one.
            seconds = arrived_at - max(timing.sent_at, child.replied_at)
            average = pace.average
            limit = average.compute_wait_limit(timing.timeout) if average else timing.timeout
            is_usual = average is not None and not average.has_samples
            if pace.record_reply(child, reply, is_usual or seconds <= limit):
                self.roster.in_time(child.name)
        elif is_counted or arrived_at <= timing.sent_at + timing.timeout:
            self.roster.in_time(child.name)
        child.replied_at = arrived_at


def _describe_subject(message: Message) -> str:
    """Return the fields that a reply must have in common with its request."""
    return f"{message.metadata.message_type} {message.metadata.group_id}"


def _make_exclusion_reply(child: ChildRecord, request: Message) -> Message:
    return make_error_reply(request, f"{child.label} was excluded from the run: {child.reason}")


class PendingReplies(Iterator[Message]):
    """Yields the replies to a batch of messages as they arrive, until the quorum rule ends it.

    A child has answered when it has replied to all its messages. Replies that arrive after the end
    are counted as late and dropped. This is the `MessageExchange` of a `BaseGrid`.

    Attributes:
        max_backlog: see `RequestTracker.abandon_requests`; it applies at the end of the exchange.
    """

    def __init__(
        self,
        requests: RequestTracker,
        messages: Iterable[Message],
        timeout: float | None,
        pace: ExchangePace | None = None,
    ) -> None:
        # Late replies that have arrived in the meantime show which children are free again.
        while pace is not None and requests.inbox.run_one(_NO_WAIT):
            pass
        self.max_backlog = 0
        self._requests = requests
        self._pace = pace
        self._timeout = math.inf if timeout is None else timeout
        self._waiter = requests.roster.start_wait(
            self._timeout, requests.inbox.now(), pace.average if pace else None
        )
        self._max_disconnected_s = math.inf if requests.roster.quorum else get_max_disconnected_s()
        self._last_replier: int | None = None
        self._replies: deque[Message] = deque()
        self._pending: dict[str, int] = {}  # the receivers by message id
        self._pending_per_child: Counter[int] = Counter()  # open messages by node id
        self.ask(messages)

    def ask(self, messages: Iterable[Message]) -> None:
        """Send more messages; their replies are yielded too."""
        messages = list(messages)
        message_ids = self._requests.send_requests(
            messages, self._replies, self._timeout, self._pace
        )
        node_ids = [message.metadata.dst_node_id for message in messages]
        self._pending.update(zip(message_ids, node_ids, strict=True))
        self._pending_per_child.update(node_ids)
        self._waiter.expect_answers(node_ids)
        if self._pace is not None:
            for child in map(self._requests.roster.of, node_ids):
                if self._requests.is_attached(child):
                    is_awaited = self._pace.awaits(child)
                else:
                    is_awaited = self._pace.awaits_disconnected(child)
                self._waiter.set_awaited(child.node_id, is_awaited)

    def disregard(self, node_id: int) -> None:
        """Do not count the last reply towards the quorum, because its child has failed."""
        self._waiter.drop_child(node_id)

    @property
    def is_over(self) -> bool:
        """Whether no more replies will be returned."""
        return not self._pending

    @property
    def needed_nodes(self) -> Collection[int]:
        """The ids of the nodes that have not replied, as long as there is no quorum."""
        return () if self._waiter.has_quorum else self._waiter.missing

    def collect(self, *, wait: bool) -> list[Message]:
        """Return the replies that have not been returned yet, in the order of their requests.

        Args:
            wait: whether to block until the exchange is over.
        """
        message_ids = list(self._pending)
        replies = {}
        try:
            while (reply := self._next_reply(wait)) is not None:
                replies[reply.metadata.reply_to_message_id] = reply
        except BaseException:
            self.close()
            raise
        return [replies[message_id] for message_id in message_ids if message_id in replies]

    @override
    def __next__(self) -> Message:
        """Wait for the next reply."""
        reply = self._next_reply(wait=True)
        if reply is None:
            raise StopIteration
        return reply

    def _next_reply(self, wait: bool) -> Message | None:
        """Return the next reply; None if the exchange is over or, without `wait`, none is there."""
        waiter = self._waiter
        inbox = self._requests.inbox
        # Without a quorum, a caller that polls decides itself when to give up, as in Flower.
        may_end = wait or self._requests.roster.quorum > 0
        # A child has answered only if the caller has sent it no follow-up to its last reply.
        if self._last_replier is not None and not self._pending_per_child[self._last_replier]:
            waiter.mark_answered(self._last_replier, inbox.now())
        self._last_replier = None
        while self._pending:
            if self._replies:
                return self._take_reply()
            next_loss_at = self._drop_lost_children()
            if may_end and waiter.is_over():
                break
            # The deadline is checked only when the inbox is empty: what has arrived is in time.
            if not inbox.run_one(min(waiter.due_at, next_loss_at) if wait else _NO_WAIT):
                if may_end and waiter.is_over(inbox.now()):
                    break
                self._requests.roster.remind_if_due(waiter, inbox.now())
                if not wait:
                    return None
        self.close()
        return None

    def _drop_lost_children(self) -> float:
        """Apply `give_up_lost_nodes`; return when the next disconnected child is given up."""
        next_loss_at = math.inf
        if self._max_disconnected_s == math.inf:
            return next_loss_at
        for child in map(self._requests.roster.of, [*self._waiter.missing]):
            if child.member.is_connected or self._requests.is_attached(child):
                continue
            lost_at = child.member.since + self._max_disconnected_s
            if lost_at <= self._requests.inbox.now():
                self._waiter.drop_child(child.node_id)
            else:
                next_loss_at = min(next_loss_at, lost_at)
        return next_loss_at

    def _take_reply(self) -> Message:
        reply = self._replies.popleft()
        node_id = self._pending.pop(reply.metadata.reply_to_message_id)
        self._pending_per_child[node_id] -= 1
        self._last_replier = node_id
        return reply

    def close(self) -> None:
        """Stop waiting for the remaining replies, and count them as missed."""
        pending = self._pending
        self._pending = {}
        self._requests.abandon_requests(pending, self.max_backlog)

    def __enter__(self) -> PendingReplies:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
