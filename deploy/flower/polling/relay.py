"""Relays a parent's requests from an edge's ClientApp to the edge's ServerApp.

Flower starts a new process at the edge for each of the cloud's messages, while the edge's state is
in the process of its ServerApp. So the ClientApp forwards each request over a Unix socket.
"""

from __future__ import annotations

import socket as sockets
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path

import grpc

from hierfl.errors import HierflError, LinkError, RunFailed, format_for_peer
from hierfl.link.bind import add_rpc_handler, bind_server

RELAY_RPC_METHOD = "/hierfl.link.v1.Relay/Ask"
EXPECTED_ERROR_STATUS = grpc.StatusCode.FAILED_PRECONDITION
GRPC_OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]


def get_socket_path(token: str, name: str) -> Path:
    """Return the path of the Unix socket through which an edge's ClientApp reaches its ServerApp.

    The socket has a folder of its own, named by a digest of the run's token and the edge's name,
    for two reasons: the token is secret while all users can list the temporary folder, and the
    kernel limits a socket's path to 107 bytes.
    """
    digest = sha256(f"{token}/{name}".encode()).hexdigest()[:16]
    return Path(tempfile.gettempdir()) / f"hierfl-{digest}" / "socket"


def is_listening(socket: Path, timeout: float = 0.0) -> bool:
    """Return whether a process listens at a socket, or begins to within `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while True:
        with sockets.socket(sockets.AF_UNIX) as probe, suppress(OSError):
            probe.connect(str(socket))
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.2)


@contextmanager
def serve_relay(socket: Path, answer: Callable[[bytes], bytes]) -> Iterator[None]:
    """Serve the requests that an edge's ClientApp forwards, one at a time, in another thread.

    Args:
        socket: the socket's path; its folder is created with access for this user only, and
            removed at the end.
        answer: request -> reply.
    """

    def reply(request: bytes, context: grpc.ServicerContext) -> bytes:
        try:
            return answer(request)
        except HierflError as error:  # `send_relay_request` raises it again in the caller
            context.abort(EXPECTED_ERROR_STATUS, format_for_peer(str(error)))
            raise

    socket.parent.mkdir(mode=0o700, exist_ok=True)
    socket.unlink(missing_ok=True)
    server = grpc.server(ThreadPoolExecutor(1), options=GRPC_OPTIONS)
    add_rpc_handler(server, RELAY_RPC_METHOD, grpc.unary_unary_rpc_method_handler(reply))
    bind_server(server, f"unix:{socket}", None)
    server.start()
    try:
        yield
    finally:
        server.stop(grace=2.0).wait()
        socket.unlink(missing_ok=True)
        with suppress(OSError):  # a later run may have removed the folder, or still use it
            socket.parent.rmdir()


def send_relay_request(socket: Path, request: bytes, connect_timeout: float = 0.0) -> bytes:
    """Send a request to the edge's ServerApp; return the reply, however long it takes.

    Raises:
        LinkError: if no process listens there within `connect_timeout` seconds, or the request
            fails.
    """
    is_listening(socket, connect_timeout)
    with grpc.insecure_channel(f"unix:{socket}", GRPC_OPTIONS) as channel:
        try:
            answer: bytes = channel.unary_unary(RELAY_RPC_METHOD)(request)
            return answer
        except grpc.RpcError as error:
            if error.code() is EXPECTED_ERROR_STATUS:
                raise RunFailed(error.details()) from None
            raise LinkError(f"the edge's own run does not answer: {error.details()}") from None
