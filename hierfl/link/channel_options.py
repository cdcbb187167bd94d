"""gRPC settings that both ends of a link share."""

from __future__ import annotations

from hierfl.process.file_limits import compute_connection_limit
from hierfl.process.resources import read_usable_memory

HEARTBEAT_S = 10.0
"""Seconds after which a connection whose peer does not respond is closed."""

IDLE_PING_TIMEOUT_S = 30.0
"""Seconds for the reply to a ping between runs, for which a cellular modem must first wake up."""

FLOW_WINDOW_BYTES = 8 << 20
"""The bytes that a peer may send ahead; enough for 300 Mbit/s with a round trip of 0.1 s."""

MAX_FRAME_BYTES = read_usable_memory() // 2
"""The maximum size of a frame with its payload, unless a model determines the size.

This limit is half of the machine's or container's memory, because a larger frame could not be
processed.
"""

MAX_CALL_BYTES = 4 << 20
"""The longest message of the calls outside a run: enough for the names of 100,000 devices, or of
many thousand classes."""

MAX_STREAMS_PER_CONNECTION = 4
"""The maximum number of concurrent gRPC streams in one connection; a child opens one."""

_MAX_INT32 = 2**31 - 1  # gRPC's options are of this type; long payload is sent in chunks

_GrpcOptions = list[tuple[str, int | str]]


def _compute_ping_timeout_s(heartbeat: float, idle_heartbeat: float | None) -> float:
    if idle_heartbeat is None:
        return heartbeat / 2
    return min(idle_heartbeat / 2, max(heartbeat / 2, IDLE_PING_TIMEOUT_S))


def compute_ping_intervals(heartbeat: float, idle_heartbeat: float | None) -> tuple[float, float]:
    """Return the seconds of silence after which the parent pings, and after which the child does.

    Between runs the child's pings come first, so the parent need not send any.

    >>> compute_ping_intervals(10.0, None), compute_ping_intervals(10.0, 540.0)
    ((5.0, 5.0), (510.0, 270.0))
    """
    limit = idle_heartbeat or heartbeat
    return limit - _compute_ping_timeout_s(heartbeat, idle_heartbeat), limit / 2


def _make_shared_options(max_frame: int, ping_interval: float, ping_timeout: float) -> _GrpcOptions:
    return [
        ("grpc.max_receive_message_length", min(max_frame, _MAX_INT32)),
        ("grpc.max_send_message_length", -1),
        # gRPC would tune these two by pings and new settings, several packets for each ballot.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", FLOW_WINDOW_BYTES),
        ("grpc.http2.max_frame_size", FLOW_WINDOW_BYTES),
        ("grpc.keepalive_time_ms", int(ping_interval * 1000)),
        ("grpc.keepalive_timeout_ms", int(ping_timeout * 1000)),
        # Its default, 1 minute, would override the timeout above.
        ("grpc.http2.ping_timeout_ms", int(ping_timeout * 1000)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
    ]


def make_channel_options(
    max_frame: int,
    heartbeat: float,
    proxy: str | None = None,
    idle_heartbeat: float | None = None,
    ping_timeout: float | None = None,
) -> _GrpcOptions:
    """Return the options of a child's channel.

    gRPC's retries are disabled: `RetryPolicy` decides when to connect again.

    Args:
        max_frame: the longest message that is accepted, in bytes.
        heartbeat: seconds after which a connection whose parent does not respond is closed.
        proxy: the URL of an HTTP proxy for gRPC itself to use, unless `no_proxy` excludes the
            parent. None: gRPC uses no proxy, not even one of the environment.
        idle_heartbeat: replaces `heartbeat` on a channel between runs; None: the channel is for a
            run.
        ping_timeout: seconds for which a ping or other bytes may stay unanswered; None: what the
            heartbeat leaves.
    """
    _, interval = compute_ping_intervals(heartbeat, idle_heartbeat)
    ping_timeout = ping_timeout or _compute_ping_timeout_s(heartbeat, idle_heartbeat)
    return [
        *_make_shared_options(max_frame, interval, ping_timeout),
        ("grpc.enable_http_proxy", int(proxy is not None)),
        *([] if proxy is None else [("grpc.http_proxy", proxy)]),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_retries", 0),
    ]


def make_server_options(
    max_frame: int,
    heartbeat: float,
    children: int,
    idle_heartbeat: float | None = None,
    further_streams: int = 0,
) -> _GrpcOptions:
    """Return the options of a parent's server; see `make_channel_options` for the heartbeats.

    Two servers cannot share a port. Connections and streams are limited, because unknown peers can
    open connections and streams too, which cost descriptors and memory. `further_streams` raises
    the limit of each connection.
    """
    interval, _ = compute_ping_intervals(heartbeat, idle_heartbeat)
    # Half the shortest interval of the children's pings.
    quarter_heartbeat_ms = int(heartbeat * 250)
    return [
        *_make_shared_options(
            max_frame, interval, _compute_ping_timeout_s(heartbeat, idle_heartbeat)
        ),
        ("grpc.so_reuseport", 0),
        ("grpc.max_allowed_incoming_connections", compute_connection_limit(children)),
        ("grpc.max_concurrent_streams", MAX_STREAMS_PER_CONNECTION + further_streams),
        ("grpc.server_handshake_timeout_ms", int(heartbeat * 1000)),
        ("grpc.http2.min_ping_interval_without_data_ms", quarter_heartbeat_ms),
        ("grpc.http2.min_recv_ping_interval_without_data_ms", quarter_heartbeat_ms),
    ]
