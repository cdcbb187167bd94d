"""Carries the link's frames in Flower's messages, which take seconds each."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence

from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid

from hierfl.deploy.flower.invitation import TTL_S
from hierfl.deploy.flower.node_dispatcher import Outstanding
from hierfl.errors import LinkError, RunFailed
from hierfl.link import link_pb2 as pb
from hierfl.link.base_grid import Batch
from hierfl.link.frames import WireFrame
from hierfl.link.memory_grid import CallerGrid
from hierfl.link.roster import Roster

log = logging.getLogger(__name__)

TYPE = "query.frame"
EVERY_S = 0.5
GOODBYE_S = 60.0
"""Seconds to wait for the replies to the last messages, as nodes may have stopped."""
MOST_FAILURES = 3
"""Consecutive failures of one frame after which its node is banned."""


def to_content(data: bytes) -> RecordDict:
    """Return bytes as the content of a Flower message."""
    return RecordDict({"tunnel": ConfigRecord({"data": data})})


def to_request(asked: pb.Tunnelled, node_id: int) -> Message:
    """Return the message that takes a request to a node."""
    return Message(to_content(asked.SerializeToString()), node_id, TYPE, ttl=TTL_S)


def from_content(content: RecordDict) -> bytes:
    """Return the bytes in what `to_content` has made.

    Raises:
        LinkError: if the content has another form.
    """
    record = content.get("tunnel")
    data = record.get("data") if isinstance(record, ConfigRecord) else None
    if not isinstance(data, bytes):
        raise LinkError("a Flower message that carries no frame")
    return data


def to_reply(frame: WireFrame) -> bytes:
    """Return a child's frame as the reply to a `Tunnelled`."""
    return pb.Tunnelled(frame=frame.data, payloads=frame.payloads).SerializeToString()


class Tunnel(CallerGrid):
    """A grid that reaches a parent's children through Flower's grid, in a thread of its own.

    Only a reply shows whether a child is connected.

    Args:
        grid: Flower's grid; only this object's thread uses it.
        children: name -> Flower's node id, in the topology's order.
        quorum: see `Roster`.
        common: what each request says: configuration, run, token and facts.
    """

    def __init__(
        self, grid: Grid, children: Mapping[str, int], quorum: float, common: pb.Tunnelled
    ) -> None:
        super().__init__(Roster([*children], quorum))
        self._flower_ids = dict(children)
        self._common = common
        self._outbox = deque[tuple[pb.Tunnelled, int]]()  # each with the number of its failures
        self._under_way = Outstanding[tuple[pb.Tunnelled, int]](grid)
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._carry, name="tunnel", daemon=True)

    def __enter__(self) -> Tunnel:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.abort("the run is over")  # wakes up a thread that still waits for replies
        self._over.set()
        self._thread.join(GOODBYE_S)

    def goodbye(self) -> None:
        """Tell the children that the run is over; `__exit__` waits until the messages are sent."""
        for name in self.names.values():
            self._put(pb.Tunnelled(name=name, over=True))

    def send(self, batch: Batch) -> None:
        for child, _, frame in batch:
            self._put(pb.Tunnelled(name=child.name, frame=frame.data, payloads=frame.payloads))

    def _put(self, what: pb.Tunnelled) -> None:
        what.MergeFrom(self._common)
        self._outbox.append((what, 0))

    # -- in the thread ---------------------------------------------------------------------------

    def _carry(self) -> None:
        try:
            while not self._over.is_set() or self._outbox or self._goodbyes():
                waiting = [self._outbox.popleft() for _ in range(len(self._outbox))]
                self._under_way.send([(one, self._request(one[0])) for one in waiting])
                for (what, failures), reply in self._under_way.replies():
                    if not what.over:
                        self._hear(what, failures, reply)
                time.sleep(EVERY_S)
        except Exception as error:  # raised in the thread that waits for replies
            self.abort(f"Flower's SuperLink: {type(error).__name__}: {error}")

    def _goodbyes(self) -> bool:
        return any(what.over for what, _ in self._under_way.notes.values())

    def _request(self, what: pb.Tunnelled) -> Message:
        return to_request(what, self._flower_ids[what.name])

    def _hear(self, what: pb.Tunnelled, failures: int, reply: RecordDict | str) -> None:
        """Pass a reply on; if the frame has failed, send it again or suspend its child."""
        if isinstance(reply, str):
            log.warning("%s has failed: %s", what.name, reply)
            if failures + 1 < MOST_FAILURES:
                self._outbox.append((what, failures + 1))
            else:
                self.protocol_violated(what.name, reply)
            return
        try:
            answer = pb.Tunnelled.FromString(from_content(reply))
        except Exception as error:  # protobuf raises several kinds for malformed bytes
            self.protocol_violated(what.name, f"it sent no reply to a frame: {error}")
        else:
            self.frame_received(what.name, WireFrame(answer.frame, answer.payloads))


def ask_all(
    grid: Grid, messages: Sequence[Message], timeout: float, look: Callable[[], object] = bool
) -> dict[int, bytes]:
    """Return each node's reply to its message; call `look` about twice a second while waiting.

    Raises:
        RunFailed: if a reply is an error, or is missing after `timeout` seconds.
    """
    deadline, asked = time.monotonic() + timeout, Outstanding[int](grid)
    replies: dict[int, bytes] = {}
    asked.send([(message.metadata.dst_node_id, message) for message in messages])
    while len(replies) < len(messages):
        look()
        for node_id, reply in asked.replies():
            if isinstance(reply, str):
                raise RunFailed(reply)
            replies[node_id] = from_content(reply)
        if asked.notes and time.monotonic() > deadline:
            late = f"{len(asked.notes)} of {len(messages)} nodes"
            raise RunFailed(f"{late} did not answer in {timeout:g} s")
        time.sleep(EVERY_S)
    return replies
