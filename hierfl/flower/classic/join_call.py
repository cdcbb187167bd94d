"""One client's call of `Join` at an unchanged server, made by an edge."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import grpc
import grpc.aio

from hierfl.flower.classic import records
from hierfl.link.channel_options import MAX_FRAME_BYTES
from hierfl.link.connector import ParentConnector
from hierfl.link.loop import LinkLoop

LINGER_S = 0.2
"""Seconds between the last result and the end of a call, which discards what is still unread."""


class JoinCall:
    """A call that runs in the event loop, and that another thread writes to.

    Each call has its own connection, since older servers name a client by its address and port.

    Args:
        connector: the server's address and its TLS.
        loop: the process's event loop for links.
        on_instruction: gets each instruction, in the event loop.
        on_end: gets what has ended the call, in the event loop; None if nothing went wrong.
    """

    def __init__(
        self,
        connector: ParentConnector,
        loop: LinkLoop,
        on_instruction: Callable[[bytes], None],
        on_end: Callable[[grpc.RpcError | None], None],
    ) -> None:
        self._connector = connector
        self._loop = loop
        self._on_instruction = on_instruction
        self._on_end = on_end
        self._results: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._running = loop.run(self._run())

    def write(self, result: bytes) -> None:
        """Send the result of the last instruction."""
        self._loop.call(self._results.put_nowait, result)

    def finish(self) -> None:
        """End the call once the server has had the time to read what was written."""
        self._loop.call(self._results.put_nowait, None)

    def cancel(self) -> None:
        """End the call at once, as a client that has crashed."""
        self._running.cancel()

    async def _run(self) -> None:
        failure = None
        try:
            target = await asyncio.to_thread(self._connector.resolve_target)
            async with self._connector.create_channel(MAX_FRAME_BYTES, grpc.aio, target) as channel:
                await self._read_instructions(channel.stream_stream(records.JOIN_METHOD)())
        except grpc.RpcError as error:
            failure = error
        finally:
            self._on_end(failure)

    async def _read_instructions(self, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        writing = asyncio.create_task(self._write_results(call))
        try:
            while isinstance(data := await call.read(), bytes):
                self._on_instruction(data)
                del data  # may be large: free it before waiting for the next
        finally:
            writing.cancel()

    async def _write_results(self, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        with suppress(grpc.RpcError, asyncio.InvalidStateError):  # reading fails too
            while (result := await self._results.get()) is not None:
                await call.write(result)
                del result
            await asyncio.sleep(LINGER_S)
            call.cancel()
