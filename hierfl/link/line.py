"""Connections and the streams on them, from hello to goodbye: `Line`, and `Streams` at a parent.

A process has one connection to a parent, whether it runs one device or a thousand. For both ends
each device has its own stream, with a hello, a welcome and an end. All is in the event loop.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cache
from itertools import count
from typing import Any

import grpc
import grpc.aio

from hierfl.errors import LinkError
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import REFUSAL_DELAY_S, Admission, Context, Refusal
from hierfl.link.caller import Busy, Caller
from hierfl.link.frames import (
    Answer,
    FrameReader,
    Outbox,
    Parse,
    Total,
    WireFrame,
    Writer,
    parts_of,
)
from hierfl.link.roster import Child
from hierfl.tls.identity import certified_name
from hierfl.tls.signing import Signer

MAX_UNREAD = 64
"""The most frames that wait for a child; a parent sends a few before it needs a reply."""

MAX_UNSENT = 1000
"""Progress is dropped while so many frames wait for a slow parent."""


GRACE_S = 1.0
"""Seconds that a peer has to read the last messages of a connection."""

MOST_REFUSED = 20_000
"""The most streams of a connection that wait for their refusal; each uses memory."""


STREAM_ERRORS = (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)
"""The exceptions that gRPC raises on a broken stream."""

SERVED = ("hierfl-shared", "yes")
"""The metadata with which a parent begins a call that has bundles."""

ALONE = 1
"""The number of the stream on a connection without bundles."""

FEW = frames.FRAMING // 2
"""Bytes that every peer accepts, and that a frame with the longest payload has to spare."""


def statement(parent: str, holder: str) -> bytes:
    """Return what a device signs that uses the connection of another one.

    Args:
        parent: the parent's name.
        holder: the name in the certificate with which the connection was opened.
    """
    return f"hierfl.link.v1: a stream to {parent} on the connection of {holder}".encode()


async def _write(writer: Writer, write: Callable[[bytes], Awaitable[object]]) -> None:
    with suppress(*STREAM_ERRORS):  # whoever reads from the stream gets the reason
        await writer.run(write)


# -- the children's end ----------------------------------------------------------------------------


class ParentProtocolError(Exception):
    """The parent violated the protocol; the message describes what it sent."""


class Line:
    """The connections of a process.

    Args:
        shared: whether its nodes share a connection. That of a single node has no bundles.
        total: returns an empty sum of ballots; None: their parents need each ballot.
    """

    def __init__(self, shared: bool = False, total: Callable[[], Total] | None = None) -> None:
        self._shared = shared
        self._total = total
        self._connections: dict[str, Connection] = {}

    def connection(self, caller: Caller, limit: int) -> Connection:
        """Return the connection for a node's next stream, whose frames have up to `limit` bytes."""
        found = self._connections.get(caller.address)
        if found is None or not (found.is_open and found.is_shared):
            shared = self._shared if found is None else found.is_shared
            found = Connection(caller, limit, shared, self._total if shared else None)
            self._connections[caller.address] = found
        return found


class Connection:
    """A connection to a parent, from its first stream until its last one ends.

    Args:
        caller: the node that opens it, with its certificate.
        limit: the longest frame with its payload, in bytes.
        shared: whether several streams can be opened.
        total: see `Line`.

    Attributes:
        is_open: whether it has not ended.
        is_shared: as `shared`; False once it is known that the parent has the first release.
        voted: the streams whose ballots are not written yet.
    """

    def __init__(
        self, caller: Caller, limit: int, shared: bool, total: Callable[[], Total] | None
    ) -> None:
        self.caller, self.limit = caller, limit
        self.is_open, self.is_shared = True, shared
        self.writer = Writer(limit - FEW if shared else None, total, self._written)
        self.voted: list[Stream] = []
        self._streams: dict[int, Stream] = {}
        self._numbers = count(ALONE)
        self._task = asyncio.create_task(self._run())

    def open(self, stream: Stream, caller: Caller, hello: bytes) -> int:
        """Begin a node's stream, and return its number."""
        number, own, holder = next(self._numbers), caller.credentials, self.caller.credentials
        self._streams[number] = stream
        proof = None
        if own is not None and holder is not None and own is not holder:
            signer = Signer(own.identity)
            proof = signer.certificate, signer.sign(statement(own.parent, holder.identity.name))
        self.writer.put(number, hello, proof)
        return number

    def end(self, number: int) -> None:
        """End a stream, and the connection with the last one."""
        del self._streams[number]
        if self._streams:
            self.writer.put(number, None)
        else:
            self.is_open = False
            self._task.cancel()

    async def _run(self) -> None:
        reason: Exception = Busy("the stream ended")
        try:
            async with self.caller.channel(self.limit, grpc.aio) as channel:
                method = frames.SHARED_METHOD if self.is_shared else frames.METHOD
                await self._converse(channel.stream_stream(method)())
        except LinkError as error:
            reason = ParentProtocolError(str(error))
        except Exception as error:  # the streams raise it
            reason = error
        self.is_open = False
        for stream in self._streams.values():
            stream.put(reason)

    async def _converse(self, call: grpc.aio.StreamStreamCall) -> None:
        """Write and read until the parent ends the call.

        Unlike `call.read`, iterating goes on to the goodbye after a late write has failed.
        """
        is_served = not self.is_shared or SERVED in tuple(await call.initial_metadata())
        if not is_served and await call.code() is grpc.StatusCode.UNIMPLEMENTED:
            self.is_shared = False
            raise Busy("it has the first release, and needs a connection for each device")
        writing = asyncio.create_task(_write(self.writer, call.write))
        try:
            async for data in call:
                self._receive(data)
        finally:
            writing.cancel()

    def _receive(self, data: bytes) -> None:
        if not self.is_shared:
            self._streams[ALONE].receive(data)
            return
        for part in parts_of(data):
            message, parse = part.message, cache(frames.parse)
            for stream in filter(None, map(self._streams.get, part.streams)):
                if part.end:
                    stream.put(Busy("the stream ended"))
                else:
                    stream.receive(message, parse)

    def _written(self) -> None:
        voted, self.voted = self.voted, []
        for stream in voted:
            stream.idle()


class Stream:
    """A node's stream. It answers step requests itself, and one frame is processed at a time.

    Args:
        connection: its connection.
        caller: the node.
        hello: its first frame.
        answer: returns the reply to a step request; raises ValueError if the node does not vote.
        on_idle: called after such a reply was sent, if no frame waits.
    """

    def __init__(
        self,
        connection: Connection,
        caller: Caller,
        hello: bytes,
        answer: Callable[[pb.StepRequest], Answer],
        on_idle: Callable[[], None],
    ) -> None:
        self._connection, self._writer = connection, connection.writer
        self._answer = answer
        self._on_idle = on_idle
        self._reader = FrameReader(connection.limit)
        self._unread: asyncio.Queue[pb.Frame | WireFrame | Exception] = asyncio.Queue()
        self._is_idle = False  # whether `next` waits, and nothing is unread
        self._number = connection.open(self, caller, hello)

    async def next(self) -> pb.Frame | WireFrame:
        """Return the next frame that is no step request.

        Raises:
            Busy: if the stream has ended.
            grpc.RpcError: if it broke.
            ParentProtocolError: if the parent sent what it may not.
        """
        while True:
            self._is_idle = self._unread.empty()
            frame = await self._unread.get()
            if isinstance(frame, Exception):
                raise frame
            if not self._vote(frame):
                return frame

    def send(self, frame: WireFrame) -> None:
        """Send a reply."""
        self._writer.put(self._number, frame)

    def progress(self, frame: bytes) -> None:
        """Send a frame that may be dropped."""
        if self._writer.unsent < MAX_UNSENT:
            self._writer.put(self._number, frame)

    def close(self) -> None:
        """End the stream."""
        self._is_idle = False
        self._connection.end(self._number)

    # -- for the connection ----------------------------------------------------------------------

    def receive(self, data: bytes, parse: Parse = frames.parse) -> None:
        """Take a message of the parent; see `FrameReader.add`.

        Raises:
            LinkError: if it violates the protocol.
        """
        frame = self._reader.add(data, parse)
        if frame is not None and not (self._is_idle and self._vote(frame)):
            if self._unread.qsize() >= MAX_UNREAD:
                raise LinkError(f"{MAX_UNREAD} frames without waiting for a reply")
            self.put(frame)

    def put(self, frame: pb.Frame | WireFrame | Exception) -> None:
        """Let `next` return a frame, or raise an error."""
        self._is_idle = False
        self._unread.put_nowait(frame)

    def idle(self) -> None:
        """Note that the ballot was written."""
        try:
            if self._is_idle:
                self._on_idle()
        except Exception as error:  # it ends this node, not the connection
            self.put(error)

    def _vote(self, frame: pb.Frame | WireFrame) -> bool:
        """Answer a frame if it is a step request; return whether it is."""
        if isinstance(frame, WireFrame) or not frame.HasField("step_request"):
            return False
        try:
            self._writer.put_answer(self._number, self._answer(frame.step_request))
        except ValueError as error:
            raise ParentProtocolError(str(error)) from error
        self._connection.voted.append(self)
        return True


# -- the parent's end ------------------------------------------------------------------------------

Dismiss = Callable[[Child], tuple[pb.Goodbye.Code, str]]
"""Returns the goodbye for a child that opens a stream while there is no run."""


class Run(ABC):
    """What a parent does with the streams of its children during a run; see `LinkGrid`."""

    @abstractmethod
    def welcome(self, child: Child, hello: pb.Hello, outbox: Outbox) -> None:
        """Take the stream of an admitted child."""

    @abstractmethod
    def receive(self, child: Child, frame: pb.Frame | WireFrame, size: int) -> None:
        """Process a frame of `size` bytes; raise LinkError if the child may not send it."""

    @abstractmethod
    def receive_sum(self, children: Sequence[Child], ballots: pb.BallotSum) -> None:
        """Process the sum of ballots; `children` lacks those that have left since."""

    @abstractmethod
    def suspend(self, node_id: int, reason: str) -> object:
        """Disconnect a child that has violated the protocol."""

    @abstractmethod
    def leave(self, child: Child) -> None:
        """Note that a child's stream has ended."""


class Streams:
    """The streams of one connection.

    Args:
        context: gRPC's call.
        shared: whether it has bundles; otherwise it is the stream of one child.
        admission: decides who is admitted.
        run: takes the streams, or sends their children away.
        limit: the longest frame with its payload, in bytes.
    """

    def __init__(
        self, context: Context, shared: bool, admission: Admission, run: Run | Dismiss, limit: int
    ) -> None:
        self.writer = Writer(FEW if shared else None)  # most messages are the same for all
        self._context, self._shared = context, shared
        self._admission = admission
        self._run = run
        self._limit = limit
        self._inside: dict[int, _Admitted] = {}
        self._refused: set[int] = set()  # they get their goodbye after a delay
        self._ended: set[int] = set()  # here, but maybe not yet at the child
        self._is_over = asyncio.Event()

    async def serve(self) -> None:
        """Serve the children until none is left, or the connection ends, breaks or is misused."""
        if self._shared:
            await self._context.send_initial_metadata((SERVED,))
        writing = asyncio.create_task(_write(self.writer, self._context.write))
        reading = asyncio.create_task(self._read())
        try:
            await self._is_over.wait()
            self.writer.close()
            await asyncio.wait([writing], timeout=GRACE_S)
        finally:
            reading.cancel()
            writing.cancel()
            for number in [*self._inside]:
                self.end(number)

    async def _read(self) -> None:
        try:
            data = await self._read_first()
        except Refusal as refusal:
            self._refuse(ALONE, refusal)
            return
        with suppress(LinkError, *STREAM_ERRORS):
            while data is not grpc.aio.EOF:
                if self._shared:
                    for part in parts_of(data):
                        self._receive_part(part)
                elif (stream := self._inside.get(ALONE)) is not None:
                    stream.receive(data)
                elif not self._ended:
                    self._begin(ALONE, pb.Part(message=data))
                del data  # it can be long
                if self._refused and not self._shared:
                    return
                data = await self._context.read()
        self._is_over.set()

    async def _read_first(self) -> Any:
        """Return the first message of a connection, or raise Refusal."""
        try:
            data = await asyncio.wait_for(self._context.read(), self._admission.heartbeat)
        except TimeoutError:
            raise Refusal("it sent no hello in time") from None
        except STREAM_ERRORS:
            raise Refusal("the stream broke before its hello") from None
        if data is grpc.aio.EOF:
            raise Refusal("the stream ended before its hello")
        return data

    def _receive_part(self, part: pb.Part) -> None:
        numbers = dict.fromkeys(part.streams)
        if part.HasField("ballots"):
            there = [stream.child for stream in filter(None, map(self._inside.get, numbers))]
            if there and isinstance(self._run, Run):
                self._run.receive_sum(there, part.ballots)
            return
        for number in numbers:
            if part.end:
                self.end(number)
                self._ended.discard(number)
            elif (stream := self._inside.get(number)) is not None:
                stream.receive(part.message)
            elif number not in self._refused and number not in self._ended:
                self._begin(number, part)

    def _begin(self, number: int, part: pb.Part) -> None:
        """Admit the child of a new stream, or send it a goodbye."""
        admission, auth = self._admission, self._context.auth_context()
        if part.certificate and (own := admission.credentials) is not None:
            signed = statement(own.name, certified_name(auth) or "")
            auth = Signer(own).auth_context(part.certificate, part.signature, signed)
        try:
            hello, child = admission.check_stream(part.message, auth)
        except Refusal as refusal:
            self._refuse(number, refusal)
            return
        if not isinstance(self._run, Run):
            self._dismiss(number, *self._run(child))
            return
        stream = self._inside[number] = _Admitted(self, number, child, self._run, self._limit)
        admission.enter(hello, self._context.peer())
        if admission.joining is not None:
            admission.joining.keep(child.name)
        self._run.welcome(child, hello, stream)

    def _refuse(self, number: int, refusal: Refusal) -> None:
        if len(self._refused) >= MOST_REFUSED:
            raise LinkError("too many streams")
        if refusal.code != pb.Goodbye.BUSY:  # BUSY means: try again later
            self._admission.roster.faults.add("rejected")
        self._admission.note(refusal, self._context.peer())
        self._refused.add(number)
        later = asyncio.get_running_loop().call_later
        later(REFUSAL_DELAY_S, self._dismiss, number, refusal.code, str(refusal))

    def _dismiss(self, number: int, code: pb.Goodbye.Code, reason: str) -> None:
        self.writer.put(number, frames.goodbye(code, reason))
        self._refused.discard(number)
        self._close(number)

    def end(self, number: int) -> None:
        """End a child's stream, if it is open."""
        if (stream := self._inside.pop(number, None)) is not None:
            self._close(number)
            stream.child.leave()
            stream.run.leave(stream.child)

    def _close(self, number: int) -> None:
        self._ended.add(number)
        self.writer.put(number, None)
        if not self._inside and not self._refused:
            self._is_over.set()


class _Admitted:
    """The stream of an admitted child: its `Outbox`, and what it has sent of a frame."""

    def __init__(self, streams: Streams, number: int, child: Child, run: Run, limit: int) -> None:
        self.child, self.run = child, run
        self._streams, self._number = streams, number
        self._reader: FrameReader | None = FrameReader(limit)  # None after a violation

    def put_nowait(self, frame: bytes | WireFrame | None, /) -> None:
        if frame is None:
            self._streams.end(self._number)
        else:
            self._streams.writer.put(self._number, frame)

    def receive(self, data: bytes) -> None:
        try:
            if self._reader is not None and (frame := self._reader.add(data)) is not None:
                self.run.receive(self.child, frame, len(data))
        except LinkError as error:
            self._reader = None
            self.run.suspend(self.child.node_id, f"it sent {error}")
