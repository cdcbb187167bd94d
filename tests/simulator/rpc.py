"""The part of gRPC that `ParentConnector` and `ParentListener` use, on the simulated network.

Each call has a connection. The client sends the method's name, metadata (a tuple) and messages
(bytes). The server sends metadata, at the latest with its first message, and at last a `Status`.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
from grpc import StatusCode

from tests.simulator.network import RESET, Endpoint, Network


def route_grpc(network: Network) -> None:
    """Let all new channels and servers use a network."""
    grpc.insecure_channel = partial(Channel, network)
    grpc.aio.insecure_channel = partial(AsyncChannel, network)
    grpc.aio.server = partial(Server, network)


class Status(grpc.RpcError):
    """The end of a call: a code and details."""

    def code(self) -> StatusCode:
        return self.args[0]

    def details(self) -> str:
        return self.args[1]


class Channel:
    """A blocking channel."""

    def __init__(self, network: Network, address: str, options: list) -> None:
        self.network = network
        self._options = dict(options)
        self._address = address
        self._endpoints: list[Endpoint] = []
        self._is_closed = False

    def open_call(
        self, method: str, receive: Callable[[Any], None], metadata: tuple = ()
    ) -> Endpoint:
        if self._is_closed:
            raise ValueError("Cannot invoke RPC on closed channel!")

        def translate(packet: Any) -> None:
            receive(Status(StatusCode.UNAVAILABLE, "no connection") if packet is RESET else packet)

        endpoint = self.network.connect(self._address, translate, self._options)
        endpoint.send((method, metadata))
        self._endpoints.append(endpoint)
        return endpoint

    def unary_unary(self, method: str, encode: Any = bytes, decode: Any = bytes) -> Any:
        def start(request: Any, timeout: float | None = None) -> BlockingCall:
            return BlockingCall(self, method, encode(request), decode, timeout)

        def call(request: Any, timeout: float | None = None) -> Any:
            return start(request, timeout).result()

        call.future = start
        return call

    def unary_stream(self, method: str) -> Any:
        return self.unary_unary(method).future

    def stream_stream(self, method: str) -> Callable[..., Any]:
        return partial(BlockingStreamCall, self, method)

    def close(self, *error: object) -> None:
        self._is_closed = True
        for endpoint in self._endpoints:
            if endpoint.is_open:
                endpoint.close()
                endpoint.receive(Status(StatusCode.CANCELLED, "Channel closed!"))

    def __enter__(self) -> Channel:
        return self

    __exit__ = close


class AsyncChannel(Channel):
    """A channel of `grpc.aio`."""

    def stream_stream(self, method: str) -> Callable[..., Any]:
        return partial(StreamCall, self, method)

    async def __aenter__(self) -> Channel:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()


class BlockingCall:
    """A call with one request, which is cancelled when nothing refers to it."""

    def __init__(
        self, channel: Channel, method: str, request: bytes, decode: Any, timeout: float | None
    ) -> None:
        self._packets = packets = []
        self._ended = ended = threading.Event()
        self._decode = decode

        def receive(packet: Any) -> None:
            if not ended.is_set():
                packets.append(packet)
                if isinstance(packet, Status):
                    ended.set()
                    endpoint.close()

        self._endpoint = endpoint = channel.open_call(method, receive)
        endpoint.send(request)
        if timeout is not None:
            late = Status(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
            channel.network.scheduler.call_later(timeout, receive, late)

    def initial_metadata(self) -> None:
        self._ended.wait()  # gRPC delivers all parts of a unary call together

    def cancel(self) -> None:
        self._endpoint.close()

    def done(self) -> bool:
        return self._ended.is_set()

    def exception(self) -> Status | None:
        self._ended.wait()
        return None if self._packets[-1].code() is StatusCode.OK else self._packets[-1]

    def result(self, timeout: float | None = None) -> Any:
        if not self._ended.wait(timeout):
            raise grpc.FutureTimeoutError
        return [*self].pop()

    def __iter__(self) -> Iterator[Any]:
        error = self.exception()
        yield from (self._decode(packet) for packet in self._packets if isinstance(packet, bytes))
        if error is not None:
            raise error

    def __del__(self) -> None:
        if hasattr(self, "_endpoint"):
            self._endpoint.close()


class BlockingStreamCall:
    """The client's end of a blocking call with streams; a thread sends the requests."""

    def __init__(
        self, channel: Channel, method: str, requests: Iterator[bytes], timeout: float | None
    ) -> None:
        self._packets = queue.SimpleQueue()
        self._endpoint = channel.open_call(method, self._packets.put)
        if timeout is not None:
            late = Status(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
            channel.network.scheduler.call_later(timeout, self._packets.put, late)
        threading.Thread(target=lambda: [*map(self._endpoint.send, requests)]).start()

    def initial_metadata(self) -> tuple:
        self._first = self._packets.get()
        return self._first if isinstance(self._first, tuple) else ()

    def cancel(self) -> None:
        self._endpoint.close()

    def __iter__(self) -> Iterator[bytes]:
        packet = self._first
        while not isinstance(packet, Status):
            if isinstance(packet, bytes):
                yield packet
            packet = self._packets.get()
        if packet.code() is not StatusCode.OK:
            raise packet


class StreamCall:
    """The client's end of a call of `grpc.aio` with streams in both directions."""

    def __init__(self, channel: Channel, method: str, metadata: tuple = ()) -> None:
        self._packets = asyncio.Queue()
        deliver = partial(asyncio.get_running_loop().call_soon_threadsafe, self._packets.put_nowait)
        self._endpoint = channel.open_call(method, deliver, metadata)

    async def write(self, data: bytes) -> None:
        self._endpoint.send(bytes(data))

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while not isinstance(packet := await self._packets.get(), Status):
            if isinstance(packet, bytes):  # the others are metadata
                yield packet
        if packet.code() is not StatusCode.OK:
            raise packet


class Server:
    """A server of `grpc.aio`."""

    def __init__(self, network: Network, options: list) -> None:
        self.network = network
        self.options = dict(options)
        self.process = network.scheduler.process
        self.loop = asyncio.get_running_loop()
        self.services: list[grpc.GenericRpcHandler] = []
        self.tasks: dict[asyncio.Task, ServerCall] = {}
        self.is_stopped = False

    def add_generic_rpc_handlers(self, services: tuple[grpc.GenericRpcHandler]) -> None:
        self.services += services

    def add_insecure_port(self, address: str) -> int:
        if address in self.network.listeners:
            raise RuntimeError("the port is in use")
        self._address = address
        return int(address.rpartition(":")[2])

    async def start(self) -> None:
        self.network.scheduler.note(self.process.name, "listens")
        self.network.listeners[self._address] = lambda peer: ServerCall(self, peer).endpoint

    async def stop(self, grace: float) -> None:
        self.is_stopped = True
        del self.network.listeners[self._address]
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=grace)
        for call in self.tasks.values():
            call.endpoint.reset()


class ServerCall:
    """The server's end of a call, which is the context of its handler."""

    def __init__(self, server: Server, peer: str) -> None:
        self._server = server
        self._peer = peer
        self._messages = asyncio.Queue()
        self._task: asyncio.Task | None = None
        self._has_sent_metadata = False
        self.endpoint = Endpoint(server.network, server.process, self._accept, server.options)

    def peer(self) -> str:
        return f"ipv4:{self._peer}:1"

    def auth_context(self) -> dict[str, Any]:
        return {}

    def invocation_metadata(self) -> tuple:
        return self._metadata

    async def send_initial_metadata(self, metadata: tuple) -> None:
        if self._has_sent_metadata:
            raise grpc.aio.UsageError("Send initial metadata failed: already sent")
        self._has_sent_metadata = True
        self.endpoint.send(metadata)

    async def read(self) -> bytes:
        return await self._messages.get()

    async def write(self, data: bytes) -> None:
        if not self._has_sent_metadata:
            await self.send_initial_metadata(())
        self.endpoint.send(bytes(data))

    async def abort(self, code: StatusCode, details: str) -> None:
        raise Status(code, details)

    def _accept(self, packet: Any) -> None:
        if self._task is None and self._server.is_stopped:
            self.endpoint.close()
        else:
            self._server.loop.call_soon_threadsafe(self._receive, packet)

    def _receive(self, packet: Any) -> None:
        if isinstance(packet, tuple):
            method, self._metadata = packet
            self._task = asyncio.create_task(self._serve(method))
            self._server.tasks[self._task] = self
            self._task.add_done_callback(self._server.tasks.pop)
        elif packet is not RESET:
            self._messages.put_nowait(packet)
        elif self._task is not None:
            self._task.cancel()

    async def _serve(self, method: str) -> None:
        try:
            await self._call_handler(method)
            self.endpoint.send(Status(StatusCode.OK, ""))
        except Status as status:
            self.endpoint.send(status)
        except Exception as error:
            self._server.network.scheduler.crashes.append(error)
        finally:
            self.endpoint.close()

    async def _call_handler(self, method: str) -> None:
        handlers = (
            service.service(SimpleNamespace(method=method)) for service in self._server.services
        )
        handler = next(filter(None, handlers), None)
        if handler is None:
            raise Status(StatusCode.UNIMPLEMENTED, "Method not found!")
        if handler.stream_stream:
            await handler.stream_stream(None, self)
            return
        request = (handler.request_deserializer or bytes)(await self.read())
        encode = handler.response_serializer or bytes
        if handler.unary_unary:
            await self.write(encode(await handler.unary_unary(request, self)))
        else:
            async for reply in handler.unary_stream(request, self):
                await self.write(encode(reply))
