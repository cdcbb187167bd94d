"""Puts a `MessagePacer` on gRPC's calls: on the streams of a run, and on calls with one request.

A method with one request has a twin with streams in both directions, whose name ends in
`PACED_SUFFIX`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing, suppress
from queue import SimpleQueue
from typing import Any

import grpc
import grpc.aio

from hierfl.errors import LinkError
from hierfl.link.channel_options import MAX_CALL_BYTES
from hierfl.link.frames import MAX_FRAMING_BYTES
from hierfl.link.pieces import EMPTY_PIECE, RECEIPT, MessagePacer, MessageTooLong

PACED_METADATA = ("hierfl-paced", "yes")
"""The gRPC metadata with which a parent confirms that it has taken the call of a twin."""

PACED_SUFFIX = "Paced"

STREAM_ERRORS = (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)
"""The exceptions that gRPC raises on a broken stream."""


class PacedStream:
    """One end of a stream in the event loop. One task writes; another must keep calling `feed`.

    Args:
        write: writes a gRPC message.
        limit: the longest message that is accepted, in bytes.
    """

    def __init__(self, write: Callable[[bytes], Awaitable[object]], limit: int) -> None:
        self._write = write
        self._pacer = MessagePacer(limit)
        self._writing = asyncio.Lock()  # gRPC allows one write at a time
        self._may_write = asyncio.Event()
        self._is_flushing = False
        self._confirming: asyncio.Task[None] | None = None

    async def write(self, message: bytes) -> None:
        """Write a message, and return when the next one may follow."""
        for data in self._pacer.split(message):
            async with self._writing:
                await self._write(data)
            while self._pacer.must_wait and not self._is_flushing:
                self._may_write.clear()
                await self._may_write.wait()

    async def write_whole(self, message: bytes) -> None:
        """Write a message in one piece, as a parent expects the first one of a call."""
        async with self._writing:
            await self._write(message)

    async def probe_peer(self, interval_s: float, is_idle: Callable[[], bool]) -> None:
        """Keep sending empty pieces, so that the kernel notices a machine that has gone.

        The kernel closes a connection whose bytes stay unacknowledged for as long as gRPC's ping
        timeout. Only an idle peer is probed: for a peer at work, a short outage would cost the
        round.
        """
        with suppress(*STREAM_ERRORS):  # the task that reads the stream reports the error
            while True:
                await asyncio.sleep(interval_s)
                if is_idle():
                    async with self._writing:
                        await self._write(EMPTY_PIECE)

    def feed(self, data: bytes) -> bytes | None:
        """Process a gRPC message from the peer; see `MessagePacer.feed`."""
        message = self._pacer.feed(data)
        if data == RECEIPT:
            self._may_write.set()
        elif self._pacer.owed_receipts and (self._confirming is None or self._confirming.done()):
            self._confirming = asyncio.create_task(self._send_receipts())
        return message

    async def wait_for_receipts_sent(self) -> None:
        """Return when no receipt is being written."""
        if self._confirming is not None:
            await self._confirming

    def flush(self) -> None:
        """Wait for no more receipts, so that a goodbye reaches a peer that is not reading now."""
        self._is_flushing = True
        self._may_write.set()

    def close(self) -> None:
        """Send no more receipts."""
        if self._confirming is not None:
            self._confirming.cancel()
            self._confirming = None

    async def _send_receipts(self) -> None:
        with suppress(*STREAM_ERRORS):  # the task that reads the stream reports the error
            while self._pacer.owed_receipts:
                self._pacer.owed_receipts -= 1
                async with self._writing:
                    await self._write(RECEIPT)


def make_paced_handler(handler: grpc.RpcMethodHandler) -> grpc.RpcMethodHandler:
    """Return the handler of the paced twin of a method with one request."""
    encode = handler.response_serializer or bytes

    async def read_message(stream: PacedStream, context: Any) -> bytes:
        while (data := await context.read()) is not grpc.aio.EOF:
            if (message := stream.feed(data)) is not None:
                return message
        raise LinkError("no request")

    async def read_receipts(stream: PacedStream, context: Any) -> None:
        with suppress(LinkError, *STREAM_ERRORS):
            await read_message(stream, context)
        stream.flush()

    async def serve(_: object, context: Any) -> None:
        await context.send_initial_metadata((PACED_METADATA,))
        stream = PacedStream(context.write, MAX_CALL_BYTES)
        try:
            request = (handler.request_deserializer or bytes)(await read_message(stream, context))
        except Exception as error:  # protobuf's DecodeError has no common public base
            stream.close()
            codes = grpc.StatusCode
            is_long = isinstance(error, MessageTooLong)
            code = codes.RESOURCE_EXHAUSTED if is_long else codes.INVALID_ARGUMENT
            await context.abort(code, f"the child sent {error}")
        reading = asyncio.create_task(read_receipts(stream, context))
        try:
            # gRPC allows no status while a message is being written.
            await stream.wait_for_receipts_sent()
            if handler.unary_unary:
                await stream.write(encode(await handler.unary_unary(request, context)))
            else:
                async with aclosing(handler.unary_stream(request, context)) as replies:
                    async for reply in replies:
                        await stream.write(encode(reply))
        finally:
            reading.cancel()
            stream.close()

    return grpc.stream_stream_rpc_method_handler(serve)


def call_paced(
    channel: grpc.Channel,
    method: str,
    request: bytes,
    timeout: float | None = None,
    on_received: Callable[[], object] = lambda: None,
) -> Iterator[bytes]:
    """Call a method with one request on a blocking channel, and yield its replies.

    Args:
        channel: leads to the parent.
        method: "/SERVICE/METHOD"; its paced twin is called.
        request: the serialized request.
        timeout: seconds for the whole call; None: no limit.
        on_received: called when the parent has taken the call, which it may then hold for long.

    Raises:
        grpc.RpcError: if the call fails.
        LinkError: if the parent violates the protocol.
    """
    # During a run, gRPC refuses a piece that is longer than a frame, and the model may be tiny.
    pacer = MessagePacer(MAX_CALL_BYTES, max_piece=MAX_FRAMING_BYTES // 2)
    pieces = pacer.split(request)
    outbox = SimpleQueue[bytes | None]()

    def send_what_is_due() -> None:
        while pacer.owed_receipts:
            pacer.owed_receipts -= 1
            outbox.put(RECEIPT)
        while not pacer.must_wait and (piece := next(pieces, None)) is not None:
            outbox.put(piece)

    send_what_is_due()
    call = channel.stream_stream(method + PACED_SUFFIX)(iter(outbox.get, None), timeout=timeout)
    try:
        if PACED_METADATA in (call.initial_metadata() or ()):
            on_received()
        for data in call:
            reply = pacer.feed(data)
            send_what_is_due()
            if reply is not None:
                yield reply
    finally:
        call.cancel()
        outbox.put(None)  # ends gRPC's thread that reads the outbox
