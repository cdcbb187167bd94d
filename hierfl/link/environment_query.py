"""Lets a child read the cloud's environment fingerprint before it has a model to connect with."""

from __future__ import annotations

import grpc

from hierfl.link import frames
from hierfl.link import link_pb2 as pb
from hierfl.link.connector import ParentBusy, ParentConnector, RetryPolicy


def query_environment(connector: ParentConnector) -> str:
    """Wait for the parent's run, and return the `Welcome.common` that a stream would get.

    Returns:
        "" if the parent refuses the child. The child's stream then learns the reason, and the
        parent records it.

    Raises:
        HierflError: see `RetryPolicy`; also if the run is over or has failed.
    """
    hello = pb.Frame(hello=connector.make_hello()).SerializeToString()
    retry_policy = RetryPolicy(connector)

    def ask_parent(channel: grpc.Channel) -> str:
        try:
            reply = channel.unary_unary(frames.PROBE_METHOD)(hello)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                raise ParentBusy("its run has not begun") from None
            raise
        verdict = frames.parse_protobuf(pb.Verdict, reply, "a verdict")
        if verdict.code not in (pb.Goodbye.UNSPECIFIED, pb.Goodbye.REFUSED):
            if verdict.reason != frames.ALREADY_CONNECTED.format(name=connector.name):
                retry_policy.reset_timeout()
            raise connector.make_goodbye_error(pb.Goodbye(code=verdict.code, reason=verdict.reason))
        return verdict.common

    return connector.call_with_retries(ask_parent, retry_policy)
