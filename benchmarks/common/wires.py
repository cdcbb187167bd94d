"""TCP proxies between a child and its parent, which can be cut, or delay all bytes."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from hierfl.config.addresses import split_address

CHUNK = 1 << 16
"""The most bytes that are forwarded at a time, as in an aggregated frame of 802.11n."""


class Wire:
    """A listening address whose connections are forwarded to the parent.

    Args:
        parent: the address "HOST:PORT" of the parent.
        delay: by how many seconds bytes are delayed in each direction.
    """

    def __init__(self, parent: str, delay: float = 0.0) -> None:
        self._parent = split_address(parent)
        self._delay = delay
        self._ends: set[asyncio.StreamWriter] = set()
        self._carried: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server

    async def open(self) -> str:
        """Listen, and return the address."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        return f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def cut(self) -> bool:
        """Abort the connections; return whether there were any."""
        for end in self._ends:
            end.transport.abort()
        return bool(self._ends)

    async def close(self) -> None:
        """Abort the connections and stop listening."""
        self._server.close()
        self.cut()
        await asyncio.gather(*self._carried)

    def _accept(self, reader: asyncio.StreamReader, child: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._carry(reader, child))
        self._carried.add(task)
        task.add_done_callback(self._carried.discard)

    async def _carry(self, reader: asyncio.StreamReader, child: asyncio.StreamWriter) -> None:
        try:
            far_reader, parent = await asyncio.open_connection(*self._parent)
        except OSError:  # the parent is not listening
            child.transport.abort()
            return
        ends = {child, parent}
        self._ends |= ends
        try:
            async with asyncio.TaskGroup() as both:
                both.create_task(self._pour(reader, parent, is_upward=True))
                both.create_task(self._pour(far_reader, child, is_upward=False))
        finally:
            self._ends -= ends
            for end in ends:
                end.transport.abort()

    async def _pour(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, is_upward: bool
    ) -> None:
        """Forward bytes until one end is closed; `is_upward` says that the child sends them."""
        loop = asyncio.get_running_loop()
        with suppress(ConnectionError):
            while data := await source.read(CHUNK):
                if self._delay:
                    loop.call_later(self._delay, sink.write, data)
                else:
                    sink.write(data)
                    await sink.drain()
        await asyncio.sleep(self._delay)
        sink.close()
