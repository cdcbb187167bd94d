"""Gives an unchanged client the status of gRPC that it would have had from Flower's server.

The status of a client's call at the server travels down as the first word of the reason for its
dismissal, which edges pass on as it is.
"""

from __future__ import annotations

import grpc

from hierfl.link import link_pb2 as pb


def read_call_status(error: grpc.RpcError | None) -> grpc.StatusCode:
    """Return the status of a call at the server, from what has ended it."""
    if error is None:
        return grpc.StatusCode.OK
    # Only gRPC's asyncio interface reports a connection that breaks during a write as INTERNAL.
    return grpc.StatusCode.UNAVAILABLE if error.code() == grpc.StatusCode.INTERNAL else error.code()


def format_dismissal(status: grpc.StatusCode, details: str) -> str:
    """Return the reason for a client whose call at the server has ended."""
    return f"{status.name}: the call to the server has ended: {details}"


def choose_client_status(goodbye: pb.Goodbye) -> grpc.StatusCode:
    """Return the status that ends a client's call; UNAVAILABLE if the goodbye implies none."""
    if goodbye.code in (pb.Goodbye.REFUSED, pb.Goodbye.BREACH):
        return grpc.StatusCode.ABORTED
    for status in grpc.StatusCode:
        if goodbye.reason.startswith(format_dismissal(status, "")):
            return status
    return grpc.StatusCode.UNAVAILABLE
