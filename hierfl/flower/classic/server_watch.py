"""What an edge knows of an unchanged server apart from its calls: whether it is still there."""

from __future__ import annotations

import time

import grpc

from hierfl.errors import LinkError, ParentUnreachable, sanitize_peer_message
from hierfl.flower.classic import classic_pb2 as pb
from hierfl.link import frames
from hierfl.link.channel_options import HEARTBEAT_S
from hierfl.link.connector import ParentConnector, RetryPolicy

IDLE_HEARTBEAT_S = 720.0
"""Gives a ping every six minutes; Flower's server drops a client that pings within five."""

LEFT_RESULT = pb.Result(leave=pb.Result.Left(reason=1)).SerializeToString()

STAY_HINT = "With --stay, an edge waits for the next."


class ServerWatch:
    """Probes a server without joining it, and explains why its calls end.

    Args:
        connector: the server's address, its TLS, and the patience. The connector's ping interval is
            set to suit Flower's server.
    """

    def __init__(self, connector: ParentConnector) -> None:
        connector.idle_heartbeat = IDLE_HEARTBEAT_S
        self._connector = connector
        self._retries = RetryPolicy(connector)
        self._seen_at = time.monotonic()

    def probe(self) -> str:
        """Return why the server does not answer; "" if it does, with whatever protocol."""
        try:
            with self._connector.create_channel() as channel:
                channel.unary_unary(frames.PROBE_METHOD)(b"", timeout=HEARTBEAT_S)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNIMPLEMENTED:
                return _describe_error(error)
        self._seen_at = time.monotonic()
        return ""

    def wait(self) -> None:
        """Return once the server answers; raise ParentUnreachable if the patience ends first."""
        self._retries.reset_timeout()
        while reason := self.probe():
            try:
                time.sleep(self._retries.compute_delay(reason))
            except ParentUnreachable:
                problem = f"the server at {self._connector.address} is gone: {reason}"
                raise ParentUnreachable(problem, STAY_HINT) from None

    def check_now_and_then(self) -> None:
        """Call `wait` if the last probe is old: a run may end without an edge that has no call."""
        if time.monotonic() > self._seen_at + HEARTBEAT_S:
            self.wait()

    def explain_end(self, error: grpc.RpcError | None) -> str:
        """Return why a call has ended; raise LinkError if the server is of another kind."""
        if error is not None and error.code() == grpc.StatusCode.UNIMPLEMENTED:
            address = self._connector.address
            raise LinkError(
                f"the server at {address} is neither hierfl's start_server nor Flower's",
                "Is the address right? For a SuperLink or a topology, see `hierfl flower run`.",
            )
        return "the server has ended the call" if error is None else _describe_error(error)


def _describe_error(error: grpc.RpcError) -> str:
    return sanitize_peer_message(error.details() or error.code().name)
