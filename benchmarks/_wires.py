"""TCP proxies between a child and its parent, which can be cut, or pace and delay all bytes."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from hierfl.config.addresses import split_address
from hierfl.link.network_meter import count_packet_bytes

CHUNK = 1 << 16
"""The most bytes that a connection sends in one turn, as in an aggregated frame of 802.11n."""

READ_AHEAD_S = 0.002
"""A connection asks for its next turn this early, so that a late timer leaves no gap."""


class SharedChannel:
    """A medium that carries one transmission at a time, in either direction, without bursts.

    Args:
        rate_bps: the bits per second of IP packets, with their acknowledgements.

    Attributes:
        transmissions: the end of each transmission in seconds, and its IP bytes.
        late_s: by how many seconds a `Wire` has delivered each transmission too late.
    """

    def __init__(self, rate_bps: float) -> None:
        self._rate_bps = rate_bps
        self._idle_at = -math.inf
        self.transmissions: list[tuple[float, int]] = []
        self.late_s: list[float] = []

    def transmit(self, size: int, now: float) -> float:
        """Queue `size` bytes at the time `now`, and return when their last bit has been sent."""
        ip_bytes = sum(count_packet_bytes(size, has_tls=False))
        self._idle_at = max(self._idle_at, now) + 8 * ip_bytes / self._rate_bps
        self.transmissions.append((self._idle_at, ip_bytes))
        return self._idle_at


class Wire:
    """A listening address whose connections are forwarded to the parent.

    Args:
        parent: the address "HOST:PORT" of the parent.
        delay: by how many seconds bytes are delayed in each direction.
        channel: paces the bytes before their delay; None: the rate has no limit.
    """

    def __init__(
        self, parent: str, delay: float = 0.0, channel: SharedChannel | None = None
    ) -> None:
        self._channel = channel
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
                both.create_task(self._pour(reader, parent))
                both.create_task(self._pour(far_reader, child))
        finally:
            self._ends -= ends
            for end in ends:
                end.transport.abort()

    async def _pour(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        """Forward bytes until one end is closed."""
        loop = asyncio.get_running_loop()
        channel = self._channel

        def deliver(data: bytes, due: float) -> None:
            if not sink.is_closing():
                sink.write(data)
            if channel is not None:
                channel.late_s.append(loop.time() - due)

        with suppress(ConnectionError):
            while data := await source.read(CHUNK):
                if channel is not None:
                    sent_at = channel.transmit(len(data), loop.time())
                    loop.call_at(sent_at + self._delay, deliver, data, sent_at + self._delay)
                    # Only one turn is queued at a time, so that the connections alternate.
                    await asyncio.sleep(sent_at - READ_AHEAD_S - loop.time())
                elif self._delay:
                    loop.call_later(self._delay, sink.write, data)
                else:
                    sink.write(data)
                    await sink.drain()
        await asyncio.sleep(self._delay + (READ_AHEAD_S if channel else 0))
        sink.close()
