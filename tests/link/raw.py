"""A child and a parent that send arbitrary bytes, to test violations of the protocol."""

from __future__ import annotations

import math
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, Self

import grpc

from hierfl.config.addresses import split_address
from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.bind import add_rpc_handler, bind_server
from hierfl.link.pieces import IS_LAST, MARK, RECEIPT, MessagePacer
from hierfl.link.versions import PROTOCOL_VERSION
from hierfl.tls.identity import ParentCredentials, open_channel
from tests.link.trees import LIMIT_S

EMPTY_MESSAGE = MARK + bytes([IS_LAST])
"""How no bytes are sent after a hello, since an empty gRPC message is a receipt."""


class RawChild:
    """A gRPC client that sends bytes and reads frames."""

    def __init__(
        self,
        address: str,
        *first: bytes,
        credentials: ParentCredentials | None = None,
        method: str = frames.ATTACH_METHOD,
    ) -> None:
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        self._pacer = MessagePacer(sys.maxsize)
        options = [("grpc.use_local_subchannel_pool", 1)]
        self._channel = open_channel(address, options, credentials, grpc)
        attach = self._channel.stream_stream(method)
        self._call: Any = attach(iter(self._outbox.get, None), timeout=LIMIT_S)
        for data in first:
            self._outbox.put(data)

    def send(self, data: bytes) -> None:
        self._outbox.put(data or EMPTY_MESSAGE)

    def read(self) -> pb.Frame:
        """Return the next frame; grpc.RpcError if the stream broke, StopIteration at its end."""
        return frames.parse_frame(self.read_message())

    def read_message(self) -> bytes:
        """Return the next message, put together from its pieces, whose receipts are sent."""
        message = None
        while message is None:
            message = self._pacer.feed(next(self._call))
            while self._pacer.owed_receipts:
                self._pacer.owed_receipts -= 1
                self._outbox.put(RECEIPT)
        return message

    def welcomed(self) -> pb.Welcome:
        """Return the welcome that must come now."""
        frame = self.read()
        assert frame.WhichOneof("kind") == "welcome", frame
        return frame.welcome

    def dismissed(self) -> pb.Goodbye:
        """Return the goodbye that must come now, and see the stream end after it."""
        frame = self.read()
        assert frame.WhichOneof("kind") == "goodbye", frame
        assert next(self._call, None) is None
        return frame.goodbye

    def read_until_end(self) -> list[bytes]:
        """Return the remaining messages; grpc.RpcError if the parent does not end the call."""
        return [*self._call]

    def finish(self) -> None:
        """Say that nothing more will come."""
        self._outbox.put(None)

    def close(self) -> None:
        self._outbox.put(None)
        self._channel.close()

    def __enter__(self) -> RawChild:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def hello(name: str, **changes: Any) -> bytes:
    """Return a hello, with some fields other than they should be."""
    fields = {"name": name, "protocol": PROTOCOL_VERSION, **changes}
    return pb.Frame(hello=pb.Hello(**fields)).SerializeToString()


class RawParent:
    """A gRPC server that sends given bytes to each child that connects.

    Args:
        script: is handed the child's frames, and yields what to send.
    """

    def __init__(self, script: Callable[[Iterator[bytes]], Iterator[bytes]]) -> None:
        self._pool = ThreadPoolExecutor(2, "raw parent")
        self._server = grpc.server(self._pool)
        attach = grpc.stream_stream_rpc_method_handler(lambda received, _: script(received))
        add_rpc_handler(self._server, frames.ATTACH_METHOD, attach)
        self.address = bind_server(self._server, "127.0.0.1:0", None)
        self._server.start()

    def __enter__(self) -> RawParent:
        return self

    def finish(self) -> None:
        """Stop when all scripts have ended."""
        self._server.stop(LIMIT_S).wait(LIMIT_S)

    def __exit__(self, *_: object) -> None:
        self._server.stop(0).wait(LIMIT_S)
        self._pool.shutdown()


class Wire:
    """A TCP connection's middle: it passes bytes on to a target, until it is cut.

    What dials `address` does not notice which target it reaches.

    Attributes:
        heard: what has come from those that dialled.
        bytes_per_s: the speed in each direction; None: unlimited.
        forgets_after_s: the silence after which a connection vanishes, as at a NAT.
    """

    def __init__(
        self, target: str, bytes_per_s: int | None = None, forgets_after_s: float = math.inf
    ) -> None:
        self.forgets_after_s = forgets_after_s
        self._used_at: dict[socket.socket, float] = {}
        self.bytes_per_s = bytes_per_s
        self.target = target
        self.heard = bytearray()
        self._open: list[socket.socket] = []
        self._silent: list[socket.socket] = []
        self._lock = threading.Lock()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def cut(self) -> None:
        """Break every connection there is."""
        with self._lock:
            for end in self._open:
                _shut(end)
            self._open.clear()

    def vanish(self) -> None:
        """Let nothing more through on the connections there are, and close none of them."""
        with self._lock:
            self._silent += self._open

    def _accept(self) -> None:
        while True:
            try:
                near, _ = self._listener.accept()
            except OSError:
                return
            try:
                far = self._connect(near)
            except OSError:
                near.close()
                continue
            with self._lock:
                self._open += [near, far]
            for source, sink in ((near, far), (far, near)):
                heard = self.heard if source is near else bytearray()
                self._start(self._pump, source, sink, heard)

    def _start(self, function: Callable[..., None], *args: object) -> None:
        self._threads.append(threading.Thread(None, function, "wire", args, daemon=True))
        self._threads[-1].start()

    def _connect(self, near: socket.socket) -> socket.socket:
        return socket.create_connection(split_address(self.target))

    def _pump(self, source: socket.socket, sink: socket.socket, heard: bytearray) -> None:
        with source, sink:
            with suppress(OSError):
                while data := source.recv(1024 if self.bytes_per_s else 1 << 16):
                    if self.bytes_per_s:
                        time.sleep(len(data) / self.bytes_per_s)
                    now = time.monotonic()
                    if now - self._used_at.get(source, now) > self.forgets_after_s:
                        self._silent += [source, sink]
                    self._used_at[source] = self._used_at[sink] = now
                    heard += data
                    if source not in self._silent:
                        sink.sendall(data)
            # Closing alone would not do: the other pump may be reading from the same socket.
            _shut(sink)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        _shut(self._listener)
        self._threads[0].join(LIMIT_S)
        self._listener.close()
        self.cut()
        for thread in self._threads:
            thread.join(LIMIT_S)


def _shut(end: socket.socket) -> None:
    with suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
