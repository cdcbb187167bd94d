"""The parent's end of a connection: admits the streams of children and passes their frames on."""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import grpc
import grpc.aio

from hierfl.errors import LinkError
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import REFUSAL_DELAY_S, AdmissionPolicy, AdmissionRefused, CallContext
from hierfl.link.connections import (
    SINGLE_STREAM_NUMBER,
    SMALL_BUNDLE_BYTES,
    make_stream_statement,
    write_until_closed,
)
from hierfl.link.frame_writer import FrameWriter, parse_bundle
from hierfl.link.frames import FrameOutbox, FrameReader, WireFrame
from hierfl.link.network_meter import DOWN, UP, ConnectionMeter
from hierfl.link.paced_calls import STREAM_ERRORS, PacedStream
from hierfl.link.pieces import EMPTY_PIECE, MessageTooLong
from hierfl.link.roster import ChildRecord
from hierfl.tls.identity import get_peer_name
from hierfl.tls.signing import NodeSigner

SHARED_CALL_METADATA = ("hierfl-shared", "yes")
"""The gRPC metadata with which a parent confirms a call that several streams share.

A child of another version may hold back its hellos until then, and so never learn of its refusal.
"""

FLUSH_TIMEOUT_S = 1.0
"""Seconds that a peer has to read the last messages of a connection."""

FURTHER_HELLOS_S = 1.0
"""Seconds that a stranger's shared connection waits for more hellos, once all are turned away.

A known child has a heartbeat, since its pieces grow until they take longer than this.
"""

MAX_REFUSED_STREAMS = 20_000
"""The maximum number of streams per connection that wait for their refusal; each uses memory."""


GoodbyeChooser = Callable[[ChildRecord], tuple[pb.Goodbye.Code, str]]
"""Returns the goodbye for a child that opens a stream while there is no run."""


class StreamHandler(ABC):
    """The interface that receives the children's streams during a run; see `LinkGrid`."""

    @abstractmethod
    def welcome(self, child: ChildRecord, hello: pb.Hello, outbox: FrameOutbox) -> None:
        """Start serving an admitted child, whose stream is written through `outbox`."""

    @abstractmethod
    def receive(self, child: ChildRecord, frame: pb.Frame | WireFrame, size: int) -> None:
        """Process a frame of `size` bytes; raise LinkError if the child may not send it."""

    @abstractmethod
    def receive_sum(self, children: Sequence[ChildRecord], ballots: pb.BallotSum) -> None:
        """Process a sum of ballots; `children` omits the voters that have disconnected since."""

    @abstractmethod
    def suspend(self, node_id: int, reason: str) -> object:
        """Disconnect a child that has violated the protocol."""

    @abstractmethod
    def leave(self, child: ChildRecord) -> None:
        """Note that a child's stream has ended."""


class StreamServer:
    """Serves one gRPC connection at a parent: admits its streams and routes their frames.

    Args:
        context: gRPC's call.
        shared: whether several children share the connection, with their frames in bundles.
        admission: decides who is admitted.
        run: handles the admitted streams during training. Before or after training, it is a
            function that returns the last message to a child.
        limit: the longest frame with its payload, in bytes.
    """

    def __init__(
        self,
        context: CallContext,
        shared: bool,
        admission: AdmissionPolicy,
        run: StreamHandler | GoodbyeChooser,
        limit: int,
    ) -> None:
        # Small bundles suffice: most messages are equal for all children, and are written once.
        self.writer = FrameWriter(SMALL_BUNDLE_BYTES if shared else None)
        self._context = context
        self._shared = shared
        self._admission = admission
        self._handler = run
        self._limit = limit
        self._admitted: dict[int, _AdmittedStream] = {}
        self._refused: set[int] = set()  # they get their goodbye after a delay
        self._ended: set[int] = set()  # ended here; the child may still send on them
        self._is_over = asyncio.Event()
        self._end_timer: asyncio.TimerHandle | None = None
        self._meter: ConnectionMeter | None = None  # from the first admission on
        self._last_size = 0
        self._too_long: MessageTooLong | None = None

    async def serve(self) -> None:
        """Serve the children until none is left, or the connection ends, breaks or is misused."""
        if self._shared:
            await self._context.send_initial_metadata((SHARED_CALL_METADATA,))
        paced = PacedStream(self._write, self._limit)
        writing = asyncio.create_task(write_until_closed(self.writer, paced.write))
        tasks = [writing, asyncio.create_task(self._read(paced))]
        if self._admission.idle_heartbeat and isinstance(self._handler, StreamHandler):
            # This run shares its port with unchanged Flower clients, so gRPC's pings are rare.
            probing = paced.probe_peer(self._admission.heartbeat, self._are_children_idle)
            tasks.append(asyncio.create_task(probing))
        try:
            await self._is_over.wait()
            self.writer.close()
            paced.flush()
            # Let the goodbyes go out, but do not hang on a peer that has stopped reading.
            await asyncio.wait([writing], timeout=FLUSH_TIMEOUT_S)
        finally:
            self._is_over.set()  # also if gRPC has cancelled the call
            for task in tasks:
                task.cancel()
            self._clear_end_timer()
            paced.close()
            for number in [*self._admitted]:
                self.end_stream(number)
        if self._too_long is not None:  # as gRPC answers a whole message, which the child knows
            await self._context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, str(self._too_long))

    def _are_children_idle(self) -> bool:
        return not any(stream.child.has_message_in_flight for stream in self._admitted.values())

    def _write(self, data: bytes) -> Awaitable[None]:
        if self._meter is not None:
            self._meter.add_message(DOWN, len(data))
        writing: Awaitable[None] = self._context.write(data)
        return writing

    async def _read(self, paced: PacedStream) -> None:
        try:
            data = await self._read_first()
        except AdmissionRefused as refusal:
            self._refuse_stream(SINGLE_STREAM_NUMBER, refusal)
            return
        is_first = True  # it comes whole, so that a stranger cannot stretch the time for the hello
        try:
            while data is not grpc.aio.EOF:
                self._last_size = len(data)
                if self._meter is not None:
                    self._meter.add_message(UP, self._last_size)
                    # On a slow link, the further hellos come in many pieces. A stranger has no
                    # meter, and so cannot keep the call open with pieces; nor can empty ones.
                    if self._end_timer is not None and len(data) > len(EMPTY_PIECE):
                        self._wait_for_further_hellos()
                if is_first or (data := paced.feed(data)) is not None:
                    self._receive(data)
                is_first = False
                del data  # may be large: free it before waiting for the next message
                if self._refused and not self._shared:
                    return
                data = await self._context.read()
        except MessageTooLong as error:
            self._too_long = error
        except (LinkError, *STREAM_ERRORS):
            pass
        self._is_over.set()

    def _receive(self, data: bytes) -> None:
        if self._shared:
            for part in parse_bundle(data):
                self._receive_part(part)
        elif (stream := self._admitted.get(SINGLE_STREAM_NUMBER)) is not None:
            stream.receive(data)
        elif not self._ended:
            self._admit_stream(SINGLE_STREAM_NUMBER, pb.Part(message=data))

    async def _read_first(self) -> Any:
        """Return the first message of a connection, or raise AdmissionRefused.

        A fault of the link says nothing about the child, which may therefore try again.
        """
        limit_s = self._admission.heartbeat
        try:
            data = await asyncio.wait_for(self._context.read(), limit_s)
        except TimeoutError:
            reason = (
                f"no hello has arrived within {limit_s:g} s; if the link is always this slow, "
                "raise quorum.heartbeat"
            )
            raise AdmissionRefused(reason, pb.Goodbye.BUSY) from None
        except STREAM_ERRORS:
            raise AdmissionRefused("the stream broke before its hello", pb.Goodbye.BUSY) from None
        if data is grpc.aio.EOF:
            raise AdmissionRefused("the stream ended before its hello")
        return data

    def _receive_part(self, part: pb.Part) -> None:
        numbers = dict.fromkeys(part.streams)
        if part.HasField("ballots"):
            children = [stream.child for stream in filter(None, map(self._admitted.get, numbers))]
            if children and isinstance(self._handler, StreamHandler):
                self._handler.receive_sum(children, part.ballots)
            return
        for number in numbers:
            if part.end:
                self.end_stream(number)
                self._ended.discard(number)
            elif (stream := self._admitted.get(number)) is not None:
                stream.receive(part.message)
            elif number not in self._refused and number not in self._ended:
                self._admit_stream(number, part)

    def _admit_stream(self, number: int, part: pb.Part) -> None:
        """Admit the child of a new stream, or send it a goodbye."""
        admission = self._admission
        auth = self._context.auth_context()
        # TLS identifies only the node that opened the connection. Other nodes that share the
        # connection prove their identity with a signature.
        if part.certificate and (credentials := admission.credentials) is not None:
            signed = make_stream_statement(credentials.name, get_peer_name(auth) or "")
            auth = NodeSigner(credentials).make_auth_context(
                part.certificate, part.signature, signed
            )
        try:
            hello, child = admission.check_stream(part.message, auth)
        except AdmissionRefused as refusal:
            self._refuse_stream(number, refusal)
            return
        if self._meter is None:
            self._meter = admission.count_call(hello, self._context.peer(), self._last_size)
        if not isinstance(self._handler, StreamHandler):
            child.enrolment.note_stream(hello.instance, time.monotonic())
            self._send_goodbye(number, *self._handler(child))
            return
        self._clear_end_timer()
        self._meter.is_shared = self._shared
        child.connection = self._meter
        if hello.inflates:
            self.writer.start_deflating()
        reader = FrameReader(self._limit, partial(admission.meter.add_report, child.name))
        stream = self._admitted[number] = _AdmittedStream(
            self, number, child, self._handler, reader
        )
        admission.register_call(hello, self._context.peer())
        if admission.joining is not None:
            admission.joining.reserve_name(child.name)
        self._handler.welcome(child, hello, stream)

    def _refuse_stream(self, number: int, refusal: AdmissionRefused) -> None:
        if len(self._refused) >= MAX_REFUSED_STREAMS:
            raise LinkError("too many streams")
        if refusal.code != pb.Goodbye.BUSY:  # BUSY means: try again later
            self._admission.roster.faults.add("rejected")
        self._admission.record_refusal(refusal, self._context.peer())
        self._refused.add(number)
        later = asyncio.get_running_loop().call_later
        later(REFUSAL_DELAY_S, self._send_goodbye, number, refusal.code, str(refusal))

    def _send_goodbye(self, number: int, code: pb.Goodbye.Code, reason: str) -> None:
        self.writer.put(number, frames.encode_goodbye(code, reason))
        self._refused.discard(number)
        self._close_stream(number)
        # After BUSY, children try again, and would keep the call open while the server stops.
        if not self._shared or code == pb.Goodbye.BUSY:
            self._end_if_unused()
            return
        # The first message of a process has only a few of its hellos. A process that has no more
        # of them hangs up at once. A refusal is delayed, and may be due after the call's end.
        if not (self._admitted or self._is_over.is_set()):
            self._wait_for_further_hellos()

    def _wait_for_further_hellos(self) -> None:
        """End the call unless more of it arrives in time; see `FURTHER_HELLOS_S`."""
        self._clear_end_timer()
        wait_s = FURTHER_HELLOS_S
        if self._meter is not None:
            wait_s = max(wait_s, self._admission.heartbeat)
        self._end_timer = asyncio.get_running_loop().call_later(wait_s, self._end_if_unused)

    def _clear_end_timer(self) -> None:
        if self._end_timer is not None:
            self._end_timer.cancel()
            self._end_timer = None

    def end_stream(self, number: int) -> None:
        """End a child's stream, if it is open."""
        if (stream := self._admitted.pop(number, None)) is not None:
            self._close_stream(number)
            self._end_if_unused()
            stream.child.leave()
            stream.handler.leave(stream.child)

    def _close_stream(self, number: int) -> None:
        self._ended.add(number)
        self.writer.put(number, None)

    def _end_if_unused(self) -> None:
        if not self._admitted and not self._refused:
            self._is_over.set()


class _AdmittedStream:
    """An admitted child's stream: its `FrameOutbox`, and the reader of its incoming frames."""

    def __init__(
        self,
        streams: StreamServer,
        number: int,
        child: ChildRecord,
        run: StreamHandler,
        reader: FrameReader,
    ) -> None:
        self.child = child
        self.handler = run
        self._streams = streams
        self._number = number
        self._reader: FrameReader | None = reader  # None after a violation

    def put_nowait(self, frame: bytes | WireFrame | None, /) -> None:
        if frame is None:
            self._streams.end_stream(self._number)
        else:
            self._streams.writer.put(self._number, frame)

    def receive(self, data: bytes) -> None:
        try:
            if self._reader is not None and (frame := self._reader.feed(data)) is not None:
                self.handler.receive(self.child, frame, len(data))
        except LinkError as error:
            self._reader = None
            self.handler.suspend(self.child.node_id, f"it sent {error}")
