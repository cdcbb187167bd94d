"""Runs the paced proxies of real runs in a thread, and checks them with an echo."""

from __future__ import annotations

import asyncio
import selectors
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median
from threading import Thread

from benchmarks._wires import SharedChannel, Wire
from benchmarks.time_to_score.conditions import Link
from benchmarks.time_to_score.priority import shift_priority
from hierfl.config.addresses import split_address


@contextmanager
def open_channels(
    link: Link, parents: Sequence[str]
) -> Iterator[tuple[list[str], list[SharedChannel]]]:
    """Yield a proxy's address for each parent's, and the channel that its connections share."""
    # epoll would round each wait up to whole milliseconds.
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
    thread = Thread(target=_run_pacer, args=[loop])
    thread.start()
    channels = [SharedChannel(link.rate_bps) for _ in parents]
    wires = [
        Wire(parent, link.round_trip_s / 2, channel)
        for parent, channel in zip(parents, channels, strict=True)
    ]
    try:
        addresses = [asyncio.run_coroutine_threadsafe(wire.open(), loop).result() for wire in wires]
        try:
            yield addresses, channels
        finally:
            for wire in wires:
                asyncio.run_coroutine_threadsafe(wire.close(), loop).result()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def _run_pacer(loop: asyncio.AbstractEventLoop) -> None:
    with shift_priority(1):  # a link does not wait for a node
        loop.run_forever()


def measure_echo(link: Link, size: int, repeats: int) -> float:
    """Return the median seconds in which `size` bytes cross the link, and then come back."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        with (
            open_channels(link, [address]) as (proxies, _),
            socket.create_connection(split_address(proxies[0])) as near,
            server.accept()[0] as far,
        ):
            seconds = []
            for _ in range(repeats):
                start = time.monotonic()
                _send_across(near, far, size)
                _send_across(far, near, size)
                seconds.append(time.monotonic() - start)
    return median(seconds)


def _send_across(source: socket.socket, sink: socket.socket, size: int) -> None:
    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sender = Thread(target=source.sendall, args=[bytes(size)])
    sender.start()
    sink.recv(size, socket.MSG_WAITALL)
    sender.join()
