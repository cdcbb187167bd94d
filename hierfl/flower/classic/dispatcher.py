"""Delivers messages to clients independently of each other, also through edges.

A link's messages are answered in order, so a bundle that waits for all its clients would let a slow
client hold up the others. An edge therefore answers the bundles of a *session* at once, and pushes
each reply when it has it; see `SessionRelay`. Neither end waits for the other, so a request takes
one round trip. The messages of a session are numbered, and a reply's position in a bundle is the
number of its message.

An edge that is one client ignores the session, and answers each bundle as a whole. The parent
recognizes such an edge by an answer that names no session.
"""

from __future__ import annotations

import json
import math
import time
import uuid
from collections import defaultdict, deque
from collections.abc import Iterable
from typing import NamedTuple

from flwr.app import Message, RecordDict

from hierfl.errors import PayloadError
from hierfl.flower.classic.held_arrays import SentArrays
from hierfl.flower.classic.observer import GridObserver
from hierfl.flower.edges import bundle
from hierfl.flower.edges.relay_grid import RelayGrid, readdress_reply
from hierfl.flower.wire import get_error_reason
from hierfl.link import link_pb2 as pb
from hierfl.link.connections import MAX_UNREAD_FRAMES
from hierfl.link.exchange import make_missing_reply
from hierfl.link.flower_compat import (
    count_payload_bytes,
    frame_to_message,
    make_error_reply,
    set_message_id,
)
from hierfl.link.frames import WireFrame
from hierfl.link.link_grid import LinkGrid
from hierfl.link.roster import ChildRecord

SESSION_OPTION = "session"

SERIAL_OPTION = "serial"
"""A bundle's number in its session, by which the edge recognizes a repeated bundle."""

MAX_OPEN_BUNDLES = MAX_UNREAD_FRAMES // 2

VOTE_GATHER_S = 1.0
"""Clients vote together if their train messages follow each other within these seconds.

An unchanged server sends no batches, but calls each client from a thread of its own.
"""


class _ClientRequest(NamedTuple):
    message: Message
    deadline: float


class MessageDispatcher:
    """Sends messages, and has exactly one reply for each. Only the grid's thread uses it.

    Args:
        grid: knows where the clients are.
        link: the grid of the children.

    Attributes:
        max_timeout: the most seconds for which a client may work on a message.
        observer: gets the events of this dispatcher and of its grid.
    """

    def __init__(self, grid: RelayGrid, link: LinkGrid) -> None:
        self.max_timeout = math.inf
        self.observer = GridObserver()
        self.grid = grid
        self.link = link
        self._answers: deque[Message] = deque()  # of the children
        self._requests: dict[str, _ClientRequest] = {}  # to own clients, by their ids on the link
        self._sessions: dict[int, _EdgeSession] = defaultdict(_EdgeSession)  # by child
        self._replies: dict[str, Message] = {}  # by the ids of the messages

    @property
    def is_busy(self) -> bool:
        """Whether `pull` still has something to send or to return."""
        sessions = self._sessions.values()
        return bool(self._requests or self._replies) or any(session.is_busy for session in sessions)

    def push(self, messages: Iterable[Message], timeout: float = math.inf) -> None:
        """Give messages their ids and send them; a client has `timeout` seconds for its reply."""
        timeout = min(timeout, self.max_timeout)
        routes = self.grid.find_routes()
        own = []
        sent = []
        for message in messages:
            set_message_id(message, uuid.uuid4().hex)
            self.observer.note_requests([message])
            metadata = message.metadata
            if (child := routes.get(metadata.dst_node_id)) is None:
                self._add_replies([make_missing_reply(message)])
            elif self.grid.get_device_id(child) is None:
                self._sessions[child].unsent.append((message, timeout))
            else:
                own.append(_ClientRequest(message, time.monotonic() + timeout))
                kind = metadata.message_type
                sent.append(Message(message.content, child, kind, group_id=metadata.group_id))
        link_ids = self.link.requests.send_requests(
            sent, self._answers, timeout, gather_s=VOTE_GATHER_S
        )
        self._requests.update(zip(link_ids, own, strict=True))
        self._send_bundles()

    def pull(self, message_ids: Iterable[str] | None = None) -> list[Message]:
        """Return the replies that have arrived for some messages, or for all; never wait."""
        while self.link.requests.inbox.run_one(-math.inf):
            pass
        self._read_answers()
        now = time.monotonic()
        if late := [key for key, request in self._requests.items() if now > request.deadline]:
            self.link.requests.abandon_requests(late)
            self._add_replies(make_missing_reply(self._requests.pop(key).message) for key in late)
        self._send_bundles()
        wanted = list(self._replies if message_ids is None else message_ids)
        return [self._replies.pop(key) for key in wanted if key in self._replies]

    def dismiss(self, node_id: int, error: str) -> None:
        """End a client's connection with an error or, if that is "", as after a whole run."""
        if (child := self.grid.find_routes().get(node_id)) is None:
            return
        if self.grid.get_device_id(child) is None:
            self._sessions[child].dismissals[node_id] = error
            self._send_bundles()
        else:
            code = pb.Goodbye.FAILED if error else pb.Goodbye.DONE
            self.link.exchange.thread.call(self.link.roster.of(child).disconnect, code, error)

    def note_returned_edge(self, child: int) -> None:
        """Note an edge's new stream; the next `pull` asks it to repeat its replies."""
        if (session := self._sessions.get(child)) and session.is_busy:
            session.has_replies = True

    def receive_push(self, child: ChildRecord, frame: WireFrame) -> None:
        """In the event loop, pass on what an edge has pushed, unless nothing is awaited from it."""
        if (session := self._sessions.get(child.node_id)) and session.is_busy:
            self.link.requests.inbox.call(self._read_push, child, frame)

    def _read_push(self, child: ChildRecord, frame: WireFrame) -> None:
        try:
            content = frame_to_message(frame).content
            size = count_payload_bytes(content)
            self.link.ledger.add(child.name, "up", payload=size, message=len(frame))
            if session := self._sessions.get(child.node_id):
                self._add_replies(session.read_push(content))
        except (PayloadError, ValueError) as error:
            self._end_session(child.node_id, f"its edge has sent {error}")

    def give_up_edge(self, child: int, reason: str) -> None:
        """Fail all messages that a child has not answered, if it is an edge."""
        self._read_answers()
        self._end_session(child, reason)

    def _end_session(self, child: int, reason: str) -> None:
        if session := self._sessions.pop(child, None):
            self._add_replies(
                make_error_reply(message, reason) for message in session.list_messages()
            )

    def _read_answers(self) -> None:
        while self._answers:
            answer = self._answers.popleft()
            child = answer.metadata.src_node_id
            request_id = answer.metadata.reply_to_message_id
            session = self._sessions.get(child)
            if request := self._requests.pop(request_id, None):
                self._add_replies([readdress_reply(answer, request.message)])
            elif session is None or request_id not in session.open_bundles:
                continue  # an earlier answer has ended its session
            elif answer.has_error():
                self._end_session(child, get_error_reason(answer))
            else:
                try:
                    self._add_replies(session.read_answer(answer))
                except PayloadError as error:
                    self._end_session(child, f"its edge has sent {error}")

    def _add_replies(self, replies: Iterable[Message]) -> None:
        replies = list(replies)
        self.observer.note_replies(replies)
        self._replies.update((reply.metadata.reply_to_message_id, reply) for reply in replies)

    def _send_bundles(self) -> None:
        for child, session in self._sessions.items():
            while session.is_due:
                self.link.roster.of(child).max_in_flight = session.max_open_bundles
                bundles = [session.make_bundle(child)]
                link_ids = self.link.requests.send_requests(bundles, self._answers)
                session.open_bundles.update(link_ids)
        is_waiting = any(session.is_busy for session in self._sessions.values())
        self.link.roster.usage.clock.set_waiting(self, is_waiting)


class _EdgeSession:
    """The parent's end of a session with one edge.

    Attributes:
        unsent: the messages for the next bundles, with their timeouts.
        dismissals: by node id, the errors of `MessageDispatcher.dismiss` for the next bundle.
        has_replies: whether replies may have been lost, which the edge repeats when it is asked.
        open_bundles: the ids on the link of the bundles that have no answer yet.
        max_open_bundles: 1, until an answer shows that the edge takes part in the session.
    """

    def __init__(self) -> None:
        self.unsent: deque[tuple[Message, float]] = deque()
        self.dismissals: dict[int, str] = {}
        self.has_replies = False
        self.open_bundles: set[str] = set()
        self.max_open_bundles = 1
        self._name = uuid.uuid4().hex[:8]
        self._arrays = SentArrays()
        self._unanswered: dict[int, Message] = {}  # by number, in order
        self._count = 0
        self._serial = 0
        self._received: list[int] = []  # the numbers of the replies since the last bundle

    @property
    def is_due(self) -> bool:
        """Whether a bundle is to be sent now."""
        has_room = len(self.open_bundles) < self.max_open_bundles
        return has_room and bool(self.unsent or self.dismissals or self.has_replies)

    @property
    def is_busy(self) -> bool:
        """Whether the edge owes an answer or a reply."""
        return bool(self.open_bundles or self._unanswered)

    def list_messages(self) -> list[Message]:
        """Return the messages that have no reply yet."""
        return [*self._unanswered.values(), *(message for message, _ in self.unsent)]

    def make_bundle(self, child: int) -> Message:
        """Return the next bundle; the caller adds its id to `open_bundles`."""
        options: dict[str, str | float] = {SESSION_OPTION: self._name, "first": self._count}
        self._serial += 1
        options[SERIAL_OPTION] = self._serial
        options["received"] = json.dumps(self._received)
        if self.has_replies:
            options["repeat"] = True
        timeout = self.unsent[0][1] if self.unsent else math.inf
        messages = []
        while self.unsent and self.unsent[0][1] == timeout:
            messages.append(self.unsent.popleft()[0])
        if timeout < math.inf:
            options["timeout"] = timeout
        if self.dismissals:
            options["dismiss"] = json.dumps(self.dismissals)
        content = bundle.pack_requests(messages, options)
        if messages:
            self._arrays.omit_held_arrays(content, messages)
        self._unanswered.update(enumerate(messages, self._count))
        self._count += len(messages)
        self.dismissals = {}
        self.has_replies = False
        self._received = []
        return Message(content, child, "query")

    def read_answer(self, answer: Message) -> list[Message]:
        """Return the replies in the edge's answer; raise PayloadError if it is malformed."""
        replies = bundle.unpack_replies(answer.content)
        self.open_bundles.remove(answer.metadata.reply_to_message_id)
        if SESSION_OPTION in answer.content[bundle.BUNDLE_KEY]:
            self.max_open_bundles = MAX_OPEN_BUNDLES
        else:
            self._arrays = SentArrays()
            self.has_replies = False
            replies = {
                number: replies.get(position) or make_missing_reply(message)
                for position, (number, message) in enumerate(self._unanswered.items())
            }
        return self._match_replies(replies)

    def read_push(self, content: RecordDict) -> list[Message]:
        """Return the replies that the edge has pushed; raise PayloadError if they are malformed."""
        replies = bundle.unpack_replies(content)
        if content.config_records[bundle.BUNDLE_KEY].get(SESSION_OPTION) != self._name:
            return []
        self._received += replies.keys() & self._unanswered.keys()
        return self._match_replies(replies)

    def _match_replies(self, replies: dict[int, Message]) -> list[Message]:
        return [
            readdress_reply(reply, self._unanswered.pop(number))
            for number, reply in replies.items()
            if number in self._unanswered
        ]
