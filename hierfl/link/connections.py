"""The child's end of a connection to its parent, and constants that both ends share.

A process has one connection to a parent, whether it runs one device or a thousand. On that
connection each device has its own stream, with a hello, a welcome and an end. Everything here runs
in the event loop. The parent's end is `hierfl.link.stream_server`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache
from itertools import count
from typing import TYPE_CHECKING

import grpc
import grpc.aio

from hierfl.errors import LinkError
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.channel_options import MAX_CALL_BYTES
from hierfl.link.connector import ParentBusy, ParentConnector
from hierfl.link.frame_writer import BallotAccumulator, FrameWriter, parse_bundle
from hierfl.link.frames import FrameParser, FrameReader, StepAnswer, WireFrame
from hierfl.link.host_names import needs_lookup
from hierfl.link.network_meter import DOWN, UP
from hierfl.link.paced_calls import STREAM_ERRORS, PacedStream
from hierfl.link.pieces import FIRST_BATCH_BYTES
from hierfl.link.usage_reporter import UsageReporter
from hierfl.tls.signing import NodeSigner

if TYPE_CHECKING:  # a node that waits between runs uses this module without Flower
    from hierfl.link.message_session import MessageSession

MAX_UNREAD_FRAMES = 64
"""The maximum number of frames queued for a child; a parent sends only a few between replies."""

MAX_UNSENT_FRAMES = 1000
"""Progress frames are dropped while this many frames wait for a slow parent."""

SINGLE_STREAM_NUMBER = 1
"""The number of the stream on a connection without bundles."""

SMALL_BUNDLE_BYTES = frames.MAX_FRAMING_BYTES // 2
"""A bundle size that every peer accepts, and that even the largest frame leaves unused."""


def make_stream_statement(parent: str, holder: str) -> bytes:
    """Return the bytes that a device signs to prove its identity on another node's connection.

    Args:
        parent: the parent's name.
        holder: the name in the certificate with which the connection was opened.
    """
    return f"hierfl.link.v1: a stream to {parent} on the connection of {holder}".encode()


async def write_until_closed(
    writer: FrameWriter, write: Callable[[bytes], Awaitable[object]]
) -> None:
    """Write a writer's frames to a gRPC stream until the writer closes or the stream breaks."""
    with suppress(*STREAM_ERRORS):  # the task that reads the stream reports the error
        await writer.run(write)


# -- the children's end ----------------------------------------------------------------------------


class ParentProtocolError(Exception):
    """The parent violated the protocol; the message describes what it sent."""


class ConnectionPool:
    """The connections of a process to its parents, which its nodes may share.

    Args:
        shared: whether the nodes share one connection per parent, with their frames in bundles.
        make_accumulator: returns an empty sum of ballots; None if the parents need each ballot.
    """

    def __init__(
        self, shared: bool = False, make_accumulator: Callable[[], BallotAccumulator] | None = None
    ) -> None:
        self._shared = shared
        self._make_accumulator = make_accumulator
        self._connections: dict[str, ParentConnection] = {}

    def get_connection(self, connector: ParentConnector, limit: int) -> ParentConnection:
        """Return the connection for a node's next stream, whose frames have up to `limit` bytes."""
        connection = self._connections.get(connector.address)
        if connection is None or not (connection.is_open and connection.is_shared):
            make_accumulator = self._make_accumulator if self._shared else None
            connection = ParentConnection(connector, limit, self._shared, make_accumulator)
            self._connections[connector.address] = connection
        return connection


class ParentConnection:
    """A connection to a parent, which carries one gRPC stream for each node that uses it.

    Args:
        connector: the node that opens the connection, with its certificate.
        limit: the longest frame with its payload, in bytes.
        shared: whether several streams can be opened.
        make_accumulator: creates what adds up the ballots of these nodes before they are sent;
            None: each is sent alone.

    Attributes:
        is_open: whether the connection is still usable.
        is_shared: see `shared`.
        voted_streams: the streams whose ballots are not written yet.
    """

    def __init__(
        self,
        connector: ParentConnector,
        limit: int,
        shared: bool,
        make_accumulator: Callable[[], BallotAccumulator] | None,
    ) -> None:
        self.connector = connector
        self.limit = limit
        self.is_open = True
        self.is_shared = shared
        # A parent that has no run takes at most `MAX_CALL_BYTES`, whatever the run's limit is.
        max_bundle_bytes = min(limit, MAX_CALL_BYTES) - SMALL_BUNDLE_BYTES
        self.writer = FrameWriter(
            max_bundle_bytes if shared else None, make_accumulator, self._notify_written
        )
        self.voted_streams: list[ChildStream] = []
        self._streams: dict[int, ChildStream] = {}
        self._numbers = count(SINGLE_STREAM_NUMBER)
        self._task = asyncio.create_task(self._run())

    def open_stream(self, stream: ChildStream, connector: ParentConnector, hello: bytes) -> int:
        """Open one node's stream on this shared connection to the parent; return its number."""
        number = next(self._numbers)
        credentials = connector.credentials
        holder = self.connector.credentials
        self._streams[number] = stream
        proof = None
        # TLS identifies only the node that opened the connection; the others sign a proof.
        if credentials is not None and holder is not None and credentials is not holder:
            signer = NodeSigner(credentials.identity)
            proof = (
                signer.certificate,
                signer.sign(make_stream_statement(credentials.parent, holder.identity.name)),
            )
        self.writer.put(number, hello, proof)
        return number

    def end_stream(self, number: int) -> None:
        """End a stream; if it was the last one, close the connection too."""
        del self._streams[number]
        if self._streams:
            self.writer.put(number, None)
        else:
            self.is_open = False
            self._task.cancel()

    async def _run(self) -> None:
        reason: Exception = ParentBusy("the stream ended")
        try:
            target = None
            if self.connector.proxy or needs_lookup(self.connector.address):
                target = await asyncio.to_thread(self.connector.resolve_target)
            async with self.connector.create_channel(self.limit, grpc.aio, target) as channel:
                method = frames.ATTACH_ALL_METHOD if self.is_shared else frames.ATTACH_METHOD
                await self._read_and_write(channel.stream_stream(method)())
        except asyncio.CancelledError:
            # A cancelled task would keep the call alive in its traceback, and with it the socket.
            return
        except LinkError as error:
            reason = ParentProtocolError(str(error))
        except grpc.RpcError as error:
            # The error's traceback would keep the call alive until a garbage collection. Until
            # then, gRPC keeps the closed channel's socket, and reconnects to a parent that returns.
            reason = error.with_traceback(None)
        except Exception as error:  # each stream's `read_frame` raises it
            reason = error
        self.is_open = False
        for stream in self._streams.values():
            stream.enqueue(reason)

    async def _read_and_write(self, call: grpc.aio.StreamStreamCall) -> None:
        """Write and read until the parent ends the call.

        Unlike `call.read`, iterating goes on to the goodbye after a late write has failed.
        """
        count_message = self.connector.stream_bytes.add_message

        def write(data: bytes) -> Awaitable[object]:
            count_message(UP, len(data))
            writing: Awaitable[object] = call.write(data)
            return writing

        paced = PacedStream(write, self.limit)
        writing = asyncio.create_task(self._write(paced))
        try:
            async for data in call:
                count_message(DOWN, len(data))
                if (message := paced.feed(data)) is not None:
                    self._receive(message)
        finally:
            writing.cancel()
            paced.close()

    async def _write(self, paced: PacedStream) -> None:
        # The first message must arrive whole and within a heartbeat, so it has only a few hellos.
        with suppress(*STREAM_ERRORS):  # the task that reads the stream reports the error
            await paced.write_whole(self.writer.take_first_message(FIRST_BATCH_BYTES))
            await self.writer.run(paced.write)

    def _receive(self, data: bytes) -> None:
        if not self.is_shared:
            self._streams[SINGLE_STREAM_NUMBER].receive(data)
            return
        for part in parse_bundle(data):
            message = part.message
            # A message for many streams is parsed only once.
            parse = cache(frames.parse_frame)
            for stream in filter(None, map(self._streams.get, part.streams)):
                if part.end:
                    stream.enqueue(ParentBusy("the stream ended"))
                else:
                    stream.receive(message, parse)

    def _notify_written(self) -> None:
        voted = self.voted_streams
        self.voted_streams = []
        for stream in voted:
            stream.notify_idle()


class ChildStream:
    """One node's stream to its parent; answers step requests itself, one frame at a time.

    Args:
        connection: the connection that carries the stream.
        connector: the node.
        hello: the stream's first frame.
        answer: returns the reply to a step request; raises ValueError if the node does not vote.
            None: `read_frame` returns step requests too.
        on_idle: called after such a reply was sent, if no frame waits.

    Attributes:
        ended: done as soon as the parent's goodbye or an error has arrived, even if still unread.
        usage: measures the answers and `on_idle`, once the parent has asked for that; else None.
        message_arrived_at: when the last Flower message was complete, on the monotonic clock.
        message_sent_at: when this node has last sent a Flower message; 0: never.
        early_pushes: the pushed messages that wait for the stream's first reply.
        session: the app's work on the present Flower message; None between messages.
    """

    def __init__(
        self,
        connection: ParentConnection,
        connector: ParentConnector,
        hello: bytes,
        answer: Callable[[pb.StepRequest], StepAnswer] | None,
        on_idle: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._writer = connection.writer
        self._answer = answer
        self._on_idle = on_idle
        self._reader = FrameReader(connection.limit)
        self._unread: asyncio.Queue[pb.Frame | WireFrame | Exception] = asyncio.Queue()
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.usage: UsageReporter | None = None
        self.message_arrived_at = 0.0
        self.message_sent_at = 0.0
        self.early_pushes: list[WireFrame] = []
        self.session: MessageSession | None = None
        self._is_idle = False  # whether `read_frame` waits, and nothing is unread
        self._number = connection.open_stream(self, connector, hello)

    @property
    def is_open(self) -> bool:
        """Whether the connection that carries the stream is still usable."""
        return self._connection.is_open

    async def read_frame(self) -> pb.Frame | WireFrame:
        """Return the next frame other than a step request; step requests are answered meanwhile.

        Raises:
            ParentBusy: if the stream has ended.
            grpc.RpcError: if it broke.
            ParentProtocolError: if the parent violated the protocol.
        """
        while True:
            self._is_idle = self._unread.empty()
            frame = await self._unread.get()
            if isinstance(frame, Exception):
                raise frame
            if not self._answer_if_step_request(frame):
                return frame

    def send(self, frame: WireFrame) -> None:
        """Queue a reply for sending to the parent."""
        self.message_sent_at = time.monotonic()
        self._writer.put(self._number, frame)

    def send_in_session(self, frame: bytes) -> None:
        """Queue a frame of the present session, unless the stream or the session has ended."""
        if self.session is not None and not self.ended.done():
            self._writer.put(self._number, frame)

    def start_deflating(self) -> None:
        """Compress short frames from now on; see `Welcome.inflates`."""
        self._writer.start_deflating()

    def send_progress(self, frame: bytes) -> None:
        """Queue a progress frame, or drop it if too many frames wait to be sent."""
        if self._writer.unsent_count < MAX_UNSENT_FRAMES:
            self._writer.put(self._number, frame)

    def close(self) -> None:
        """End this node's stream to the parent."""
        self._is_idle = False
        self._connection.end_stream(self._number)

    # -- for the connection ----------------------------------------------------------------------

    def receive(self, data: bytes, parse: FrameParser = frames.parse_frame) -> None:
        """Process one gRPC message from the parent; see `FrameReader.feed`.

        Raises:
            LinkError: if it violates the protocol.
        """
        frame = self._reader.feed(data, parse)
        if isinstance(frame, WireFrame):
            self.message_arrived_at = time.monotonic()
        elif self.session is not None and frame is not None and self.session.take_frame(frame):
            return
        elif frame is not None and frame.step_request.HasField("optimizer"):
            return  # a signal has ended the app's wait, and its error reply has crossed this
        # An idle stream answers a step request at once, which saves a task switch. Otherwise the
        # frame is queued, to keep the order.
        if frame is not None and not (self._is_idle and self._answer_if_step_request(frame)):
            if self._unread.qsize() >= MAX_UNREAD_FRAMES:
                raise LinkError(f"{MAX_UNREAD_FRAMES} frames without waiting for a reply")
            self.enqueue(frame)

    def enqueue(self, frame: pb.Frame | WireFrame | Exception) -> None:
        """Queue a frame for `read_frame` to return, or an exception for it to raise."""
        self._is_idle = False
        self._unread.put_nowait(frame)
        is_goodbye = isinstance(frame, pb.Frame) and frame.HasField("goodbye")
        if (is_goodbye or isinstance(frame, Exception)) and not self.ended.done():
            self.ended.set_result(None)
            if self.session is not None:
                self.session.interrupt()

    def notify_idle(self) -> None:
        """Call `on_idle` after the node's ballot was written, unless a frame is waiting."""
        try:
            if self._is_idle and self.usage is not None:
                self.usage.time_step(self._on_idle)
            elif self._is_idle:
                self._on_idle()
        except Exception as error:  # it ends this node, not the connection
            self.enqueue(error)

    def _answer_if_step_request(self, frame: pb.Frame | WireFrame) -> bool:
        """Answer a frame if it is a step request; return whether it is."""
        if not self._answer or isinstance(frame, WireFrame) or not frame.HasField("step_request"):
            return False
        try:
            if self.usage is None:
                self._writer.put_answer(self._number, self._answer(frame.step_request))
            else:
                answer = self.usage.time_step(self._answer, frame.step_request)
                self._writer.put_answer(self._number, answer, self.usage.take_step_usage())
        except ValueError as error:
            raise ParentProtocolError(str(error)) from error
        self._connection.voted_streams.append(self)
        return True
