"""Checks that long packets reach a parent and come back, which some VPNs prevent in silence."""

from __future__ import annotations

import grpc

from hierfl.deploy.doctor.finding import DoctorFinding, make_failure
from hierfl.link import link_pb2 as pb
from hierfl.link.connector import ParentConnector
from hierfl.link.frames import PROBE_METHOD

LARGE_MESSAGE_BYTES = 4096
"""Enough to fill packets, and few enough to cross 50 kbit/s and return within two seconds."""

MESSAGE_TIMEOUT_S = 10.0

MTU_REMEDY = (
    "Lower the MTU of this machine's interface (`ip link set DEVICE mtu 1280`), or let the VPN's "
    "router clamp the MSS of TCP."
)


def check_large_message(parent: str, connector: ParentConnector) -> DoctorFinding | None:
    """Return a failure if a parent answers a small message but no large one; else None.

    The answer is as large as the message.
    """
    # Twice, because a lossy link or a parent between two phases can fail one message by chance.
    for _ in range(2):
        if not _is_answered(connector, 1) or _is_answered(connector, LARGE_MESSAGE_BYTES):
            return None
    return make_failure(
        f"MTU to {parent}",
        f"small messages are answered, but one of {LARGE_MESSAGE_BYTES} bytes is not: the path "
        "probably has a smaller MTU and drops ICMP, as behind some VPNs, so transfers stall.",
        MTU_REMEDY,
    )


def _is_answered(connector: ParentConnector, size: int) -> bool:
    message = pb.Frame(padding=bytes(size)).SerializeToString()
    try:
        with connector.create_channel() as channel:
            channel.unary_unary(PROBE_METHOD)(message, timeout=MESSAGE_TIMEOUT_S)
    except grpc.RpcError:
        return False
    return True
