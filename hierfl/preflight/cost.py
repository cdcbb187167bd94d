"""Estimates bytes, time, CPU load, memory and money for a federation of any size.

Bytes come from `hierfl.planning.forecast`. CPU times are computed from
measurements of `hierfl loadtest`, times on links from their rates and delays. For a round of T
steps of H gradients each, with K devices at each of Q edges:

    step  = H * gradient + exchange(decision, ballot) + decision + K * ballot
    round = T * step + exchange(change, receipt) + edge_round + K * base
            + exchange(change, receipt) + exchange(request, report) + cloud_round + Q * report

H is 1 without local steps. The gradients of an opening are added to the round. An exchange is a
request and its reply, timed as in a simulated run (`hierfl.planning.link_timing`): on an edge's
link in the last line, otherwise on a device's. A round's first step has no decision to send. The
other terms are the CPU times of `MeasuredCpuCosts`.

The model assumes that nothing happens in parallel: all
devices of an edge are equally fast, so their ballots arrive at the same time.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hierfl.algorithms.base import count_local_steps
from hierfl.algorithms.opening import get_round_opening
from hierfl.config import Config, Link, Role
from hierfl.numerics.client_sampling import count_participants
from hierfl.planning.forecast import forecast_traffic
from hierfl.planning.link_timing import (
    compute_latency_s,
    compute_transmission_s,
    parse_link_delay,
    parse_link_rate,
)
from hierfl.planning.plan import LinkPayloadSizes, RunPlan
from hierfl.preflight.memory import estimate_model_memory, estimate_process_memory

BYTES_PER_GB = 1e9
HOUR_S = 3600.0

# The usual bytes of each message besides its payload:
STEP_REQUEST_BYTES = 12
BALLOT_BYTES = 19
BASE_BYTES = 102
DEVICE_RECEIPT_BYTES = 164
EDGE_RECEIPT_BYTES = 218
REPORT_REQUEST_BYTES = 69
REPORT_BYTES = 191


@dataclass(frozen=True)
class LinearCost:
    """A cost in seconds or bytes that is linear in the model's size d: a + b * d.

    Attributes:
        fixed: a, the part of the cost that does not depend on the model.
        per_coordinate: b, per coordinate; d is the number of the model's coordinates.
    """

    fixed: float
    per_coordinate: float

    def evaluate(self, d: int) -> float:
        """Return the value for a model of d parameters."""
        return self.fixed + self.per_coordinate * d


@dataclass(frozen=True)
class MeasuredCpuCosts:
    """CPU times in seconds, measured by `hierfl loadtest`; docs/scale.md has method and machine.

    Attributes:
        ballot, decision: an edge's CPU time in a step, per device and fixed.
        base, edge_round: an edge's CPU time in a round besides its steps, per device and fixed.
        report, cloud_round: the cloud's CPU time in a round, per edge and fixed.
    """

    ballot: LinearCost = LinearCost(2.4e-4, 1.6e-10)
    decision: LinearCost = LinearCost(4.0e-4, 3.0e-10)
    base: LinearCost = LinearCost(4.0e-4, 2.0e-11)
    edge_round: LinearCost = LinearCost(6.0e-3, 2.2e-8)
    report: LinearCost = LinearCost(1.6e-3, 2.3e-9)
    cloud_round: LinearCost = LinearCost(5.0e-3, 9.4e-8)


MEASURED_CPU_COSTS = MeasuredCpuCosts()
"""The costs of the majority vote, which stand in for those of an algorithm without its own."""

CPU_COSTS_BY_ALGORITHM = {
    "ef-muon": MeasuredCpuCosts(
        ballot=LinearCost(2.4e-4, 1.5e-9), decision=LinearCost(4.0e-4, 5.0e-9)
    ),
}
"""The costs per coordinate were measured in one process, with up to 1.7 million parameters."""


def get_cpu_costs(config: Config) -> MeasuredCpuCosts:
    """Return the CPU times of edges and the cloud with a configuration's algorithm."""
    return CPU_COSTS_BY_ALGORITHM.get(config.algorithm.name, MEASURED_CPU_COSTS)


@dataclass(frozen=True)
class LinkSpeed:
    """The bandwidth and round-trip time of a node's link to its parent.

    Attributes:
        up, down: bits per second; may be infinite.
        rtt: the round-trip time in seconds.
        loss: the share of the packets that is lost in each direction.
    """

    up: float = math.inf
    down: float = math.inf
    rtt: float = 0.0
    loss: float = 0.0

    @classmethod
    def from_link(cls, link: Link) -> LinkSpeed:
        """Return the speed of one of a topology's `links`."""
        rtt = 2 * parse_link_delay(link)
        return cls(parse_link_rate(link.up), parse_link_rate(link.down), rtt, link.loss or 0.0)

    def estimate_round_s(self, exchanges: Sequence[tuple[int, int]]) -> float:
        """Return the time of a round's exchanges, each the bytes of a request and of its reply."""
        seconds = 0.0
        last_reply = exchanges[-1][1]  # of the previous round
        for request, reply in exchanges:
            seconds += self._estimate_message_s(request, last_reply, self.down)
            seconds += self._estimate_message_s(reply, request, self.up)
            last_reply = reply
        return seconds

    def _estimate_message_s(self, size: int, acknowledged_bytes: int, rate_bps: float) -> float:
        transmission_s = compute_transmission_s(size, acknowledged_bytes, rate_bps, self.loss)
        return transmission_s + compute_latency_s(size, self.rtt / 2, self.loss)

    def estimate_exchange_s(self, up_bytes: float, down_bytes: float) -> float:
        """Return the time for a request and a reply of these sizes, without headers and loss."""
        return self.rtt + 8 * up_bytes / self.up + 8 * down_bytes / self.down


@dataclass(frozen=True)
class ResourcePrices:
    """The prices of CPU time and of traffic, in any currency.

    Attributes:
        core: the price of one CPU core per hour. Each edge and the cloud pay for one core
            during the whole run.
        gb: the price of a gigabyte that an edge or the cloud sends.
    """

    core: float = 0.0
    gb: float = 0.0


@dataclass(frozen=True)
class TierCost:
    """The traffic, CPU time, memory and price of the devices, the edges or the cloud.

    Traffic and CPU time are per node and round.

    Attributes:
        name: device, edge or cloud.
        nodes: the number of nodes in the tier.
        up_bytes, down_bytes: the payload bytes that a node sends to and receives from its parent.
        cpu_s: CPU time in seconds, without gradients; 0 for devices.
        memory_bytes: the memory of a node's process, without the training data.
        price: the price of all nodes of the tier for the whole run.
    """

    name: str
    nodes: int
    up_bytes: float
    down_bytes: float
    cpu_s: float
    memory_bytes: float
    price: float


@dataclass(frozen=True)
class CostEstimate:
    """The estimated traffic, time, memory and price of a run.

    Attributes:
        tiers: devices, edges, cloud.
        round_parts_s: the parts of a round's time, in seconds.
        rounds: the number of rounds.
        payload_bytes: the bytes on all links in the whole run.
    """

    tiers: tuple[TierCost, ...]
    round_parts_s: Mapping[str, float]
    rounds: int
    payload_bytes: int

    @property
    def round_s(self) -> float:
        """The time of a round in seconds."""
        return sum(self.round_parts_s.values())

    @property
    def bottleneck(self) -> str:
        """The name of the largest part of a round's time."""
        return max(self.round_parts_s, key=lambda part: self.round_parts_s[part])


@dataclass(frozen=True)
class CostScenario:
    """The size, links and prices of a federation.

    Attributes:
        devices: the number of devices.
        edges: the number of edges; None: the number that makes a round shortest.
        device_link: the speed of a device's link.
        edge_link: the speed of an edge's link.
        gradient_s: the time of a device's gradient in seconds.
        prices: the prices; None: they are not known.
    """

    devices: int
    edges: int | None = None
    device_link: LinkSpeed = LinkSpeed()
    edge_link: LinkSpeed = LinkSpeed()
    gradient_s: float = 0.0
    prices: ResourcePrices | None = None


def choose_edge_count(config: Config, d: int, devices: int, measured: MeasuredCpuCosts) -> int:
    """Return the number of edges with the shortest rounds.

    With more edges, each edge has fewer devices, but the cloud averages more reports. With N
    devices and Q edges, the time is N/Q * (edge's time per device) + Q * (cloud's time per report),
    which is smallest if both terms are equal.
    """
    steps = config.algorithm.edge_steps
    per_device_s = steps * measured.ballot.evaluate(d) + measured.base.evaluate(d)
    return min(
        devices, max(1, round(math.sqrt(devices * per_device_s / measured.report.evaluate(d))))
    )


def _list_device_exchanges(
    sizes: LinkPayloadSizes, steps: int, decision: int
) -> list[tuple[int, int]]:
    """Return the bytes of each request that a device gets in a round, and of its reply."""
    requests = [sizes.opening.answer, *[decision] * (steps - 1)]
    ballots = [sizes.ballot] * steps
    ballots[0] += sizes.scales
    ballots[-1] += sizes.buffers
    exchanges = [(BASE_BYTES + sizes.downlink, DEVICE_RECEIPT_BYTES + sizes.opening.device)]
    for request, ballot in zip(requests, ballots, strict=True):
        exchanges.append((STEP_REQUEST_BYTES + request, BALLOT_BYTES + ballot))
    return exchanges


def _list_edge_exchanges(sizes: LinkPayloadSizes, report: int) -> list[tuple[int, int]]:
    """Return the bytes of the two requests that an edge gets in a round, and of its replies."""
    return [
        (BASE_BYTES + sizes.downlink + sizes.edges, EDGE_RECEIPT_BYTES + sizes.opening.edge),
        (REPORT_REQUEST_BYTES + sizes.opening.cloud, REPORT_BYTES + report),
    ]


def estimate_cost(
    config: Config,
    plan: RunPlan,
    scenario: CostScenario,
    measured: MeasuredCpuCosts | None = None,
) -> CostEstimate:
    """Estimate a run's traffic, time, memory and price for a federation of a given size.

    Args:
        config: a resolved configuration; its tree of nodes is ignored.
        plan: the run plan for this configuration and model.
        scenario: the size, the links and the prices.
        measured: the measured costs; None: those of the configuration's algorithm.
    """
    measured = measured or get_cpu_costs(config)
    algorithm = plan.algorithm
    settings = config.algorithm
    sizes = plan.sizes
    d = algorithm.layout.d

    edges = scenario.edges or choose_edge_count(config, d, scenario.devices, measured)
    # Spread the devices over the edges as evenly as possible.
    clusters = [len(range(i, scenario.devices, edges)) for i in range(edges)]
    steps = settings.edge_steps
    rounds = settings.rounds
    max_cluster_size = max(clusters)
    bytes_by_link = forecast_traffic(config, plan, clusters=clusters).sum_payload_bytes()
    participants = count_participants(settings.participation, max_cluster_size)
    decision = algorithm.decision_size(participants)
    report = algorithm.report_size(participants) + sizes.buffers
    edge_step_cpu_s = measured.decision.evaluate(d) + participants * measured.ballot.evaluate(d)
    edge_round_cpu_s = measured.edge_round.evaluate(d) + max_cluster_size * measured.base.evaluate(
        d
    )
    cloud_round_cpu_s = measured.cloud_round.evaluate(d) + edges * measured.report.evaluate(d)
    device = scenario.device_link
    edge = scenario.edge_link
    gradients = steps * count_local_steps(algorithm) + get_round_opening(algorithm).opening_batches
    parts = {
        "gradients": gradients * scenario.gradient_s,
        "device links": device.estimate_round_s(_list_device_exchanges(sizes, steps, decision)),
        "edges' CPUs": steps * edge_step_cpu_s + edge_round_cpu_s,
        "edge links": edge.estimate_round_s(_list_edge_exchanges(sizes, report)),
        "the cloud's CPU": cloud_round_cpu_s,
    }
    seconds = rounds * sum(parts.values())

    def compute_price(nodes: int, out: float) -> float:
        prices = scenario.prices or ResourcePrices()
        return nodes * seconds / HOUR_S * prices.core + out / BYTES_PER_GB * prices.gb

    def bytes_per_node_round(link: str, nodes: int) -> float:
        return bytes_by_link[link] / (nodes * rounds)

    def estimate_memory(role: Role, children: int) -> int:
        return estimate_process_memory(role) + estimate_model_memory(plan, role, children)

    tiers = (
        TierCost(
            "device",
            scenario.devices,
            bytes_per_node_round("device_up", scenario.devices),
            bytes_per_node_round("device_down", scenario.devices),
            0.0,
            estimate_memory("device", 1),
            0.0,
        ),
        TierCost(
            "edge",
            edges,
            bytes_per_node_round("edge_up", edges),
            bytes_per_node_round("edge_down", edges),
            steps * edge_step_cpu_s + edge_round_cpu_s,
            estimate_memory("edge", max_cluster_size),
            compute_price(edges, bytes_by_link["device_down"] + bytes_by_link["edge_up"]),
        ),
        TierCost(
            "cloud",
            1,
            0.0,
            0.0,
            cloud_round_cpu_s,
            estimate_memory("cloud", edges),
            compute_price(1, bytes_by_link["edge_down"]),
        ),
    )
    return CostEstimate(tiers, parts, rounds, sum(bytes_by_link.values()))
