"""Estimates IP bytes where none are counted: before a run, and for a run in one process."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from hierfl.config import CLOUD, Config
from hierfl.config.digest import compute_config_digest
from hierfl.config.reach import EdgeReach
from hierfl.config.run_times import get_period_s
from hierfl.link.network_meter import (
    CALL_BYTES,
    CONNECTION_BYTES,
    HEADER_BYTES,
    SEGMENT_BYTES,
    count_packet_bytes,
    count_ping_bytes,
)
from hierfl.membership.idle import get_idle_heartbeat_s
from hierfl.planning.forecast import TrafficForecast
from hierfl.units import DAY_S, format_bytes, format_count

MONTH_S = 30 * DAY_S

FRAMING_BYTES = 20
"""What a frame has beyond its payload on average, after compression; from captures."""

SUMMARY_BYTES = 1000
"""A typical summary of data, or fingerprint of a model."""

ADAPTATION_REQUESTS = 20

MASKING_KEY_BYTES = {False: 40, True: 600}
"""A device's public key for secure sums, by whether it has a signature and a certificate."""

REPEATED_METRICS_SHARE = 0.75
"""The part of an evaluation that repeats the last one, such as names, and is compressed away."""


class NetworkEstimator:
    """Turns the payload and the frames of a topology's links into IP bytes."""

    def __init__(self, config: Config) -> None:
        tree = config.tree
        self._has_tls = config.security.certs is not None
        self._nodes = Counter[str](map(tree.tier_of, tree.names_below(CLOUD)))
        # A stream, and a connection with two calls each for the enrolment and for the pause.
        connections = 1 + config.data.is_own + (config.repeat is not None)
        calls = 2 * connections - 1
        hello_bytes = (len(compute_config_digest(config).to_text()), 0)
        self._start_bytes = [
            connections * (connection + SUMMARY_BYTES) + calls * (call + hello)
            for connection, call, hello in zip(
                CONNECTION_BYTES[self._has_tls], CALL_BYTES, hello_bytes, strict=True
            )
        ]

    def estimate_bytes(
        self, payload: Mapping[str, int], frames: Mapping[str, int]
    ) -> dict[str, int]:
        """Return the IP bytes by link, such as `device_up`, for its payload bytes and frames."""
        frame_bytes = count_packet_bytes(FRAMING_BYTES, self._has_tls)[0] + HEADER_BYTES // 2
        estimate = {}
        for link, count in frames.items():
            tier, _, way = link.partition("_")
            opposite = f"{tier}_{'down' if way == 'up' else 'up'}"
            packets = (payload[link] + payload[opposite] // 2) // SEGMENT_BYTES
            start = self._nodes[tier] * self._start_bytes[way == "down"]
            estimate[link] = start + payload[link] + count * frame_bytes + packets * HEADER_BYTES
        return estimate


def estimate_device_bytes(config: Config, traffic: TrafficForecast) -> int:
    """Return the IP bytes on an average device's link in one run, up and down together."""
    devices = len({*config.tree.devices} - config.tree.later) or 1
    ballots = sum(forecast.count for forecast in traffic.items if forecast.kind == "ballot")
    requests = ballots + ballots // config.algorithm.edge_steps
    if config.adapt is not None:
        requests += devices * ADAPTATION_REQUESTS
    payload = Counter(traffic.sum_payload_bytes())
    for forecast in traffic.items:
        if forecast.kind == "metrics" and not config.is_masked:
            payload[forecast.link] -= round(
                REPEATED_METRICS_SHARE * forecast.size_bytes * forecast.count
            )
    if config.is_masked:
        key_bytes = MASKING_KEY_BYTES[config.security.certs is not None]
        device_rounds = ballots // config.algorithm.edge_steps
        # A device offers its key once in a round, or in each step if it may be left out as late.
        offers = ballots if config.quorum.devices < 1 else device_rounds
        requests += offers
        payload["device_up"] += offers * key_bytes
        payload["device_down"] += device_rounds * key_bytes * devices // len(config.tree.clusters)
    frames = dict.fromkeys(("device_up", "device_down"), requests)
    return sum(NetworkEstimator(config).estimate_bytes(payload, frames).values()) // devices


def describe_device_bytes(config: Config, traffic: TrafficForecast) -> str:
    """Return a line with a device's IP bytes in a run and, with `repeat`, in a month."""
    run = estimate_device_bytes(config, traffic)
    line = f"network: about {format_bytes(run)} a run on a device's link, with all headers"
    if config.repeat is None:
        return line
    has_tls = config.security.certs is not None
    edges = 1
    if config.failover is not None:  # a device waits at all edges that it may use
        edges = max(map(len, map(EdgeReach(config).list_edges, config.tree.devices)))
    runs = MONTH_S / get_period_s(config.repeat)
    pings = MONTH_S / (get_idle_heartbeat_s(config) / 2)
    waiting = edges * pings * sum(count_ping_bytes(has_tls))
    waiting += runs * (edges - 1) * 2 * sum(CONNECTION_BYTES[has_tls])
    often = "a run each day" if config.repeat.when else format_count(max(1, round(runs)), "run")
    return (
        f"network: about {(runs * run + waiting) / 1e6:,.1f} MB a month on a device's link: "
        f"{often} of {format_bytes(run)}, and {format_bytes(round(waiting))} for waiting"
    )
