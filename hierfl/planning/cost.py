"""Estimates bytes, time, processor load, memory and money for a federation of any size.

Bytes are those of `hierfl.planning.forecast`. Processor times are computed from
measurements of `hierfl loadtest`, times on links from their rates and delays. For a round of T
steps of H gradients each, with K devices at each of Q edges:

    step  = H * gradient + rtt + up + down + decision + K * ballot
    round = T * step + rtt + down + edge_round + K * base
            + rtt + up + down + cloud_round + Q * report

H is 1 without local steps. The gradients of an opening are added to the round. The rtt, up and down
of the last line are those of an edge's link, all others those of a device's link. The other terms
are the processor times of `Constants`. The model assumes that nothing happens in parallel: all
devices of an edge are equally fast, so their ballots arrive at the same time.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from hierfl.algorithms.base import local_steps_of
from hierfl.algorithms.opening import opening_of
from hierfl.config import Config, Role
from hierfl.numerics.client_sampling import sample_size
from hierfl.planning.forecast import forecast
from hierfl.planning.memory import model_memory, process_memory
from hierfl.planning.plan import Plan

GB = 1e9
HOUR_S = 3600.0


@dataclass(frozen=True)
class LinearCost:
    """A number of seconds or bytes that depends on the model's size: a + b d.

    Attributes:
        fixed: a.
        coordinate: b, per coordinate; d is the number of the model's coordinates.
    """

    fixed: float
    coordinate: float

    def at(self, d: int) -> float:
        """Return the value for a model of d parameters."""
        return self.fixed + self.coordinate * d


@dataclass(frozen=True)
class Constants:
    """Measured costs; docs/scale.md describes the method and the machine.

    Attributes:
        ballot, decision: an edge's processor time in a step, per device and in addition.
        base, edge_round: an edge's processor time in a round besides its steps, per device and in
            addition.
        report, cloud_round: the cloud's processor time in a round, per edge and in addition.
    """

    ballot: LinearCost = LinearCost(2.4e-4, 1.6e-10)
    decision: LinearCost = LinearCost(4.0e-4, 3.0e-10)
    base: LinearCost = LinearCost(4.0e-4, 2.0e-11)
    edge_round: LinearCost = LinearCost(6.0e-3, 2.2e-8)
    report: LinearCost = LinearCost(1.6e-3, 2.3e-9)
    cloud_round: LinearCost = LinearCost(5.0e-3, 9.4e-8)


MEASURED = Constants()


@dataclass(frozen=True)
class LinkSpeed:
    """A node's link to its parent.

    Attributes:
        up, down: bits per second; may be infinite.
        rtt: the round-trip time in seconds.
    """

    up: float = math.inf
    down: float = math.inf
    rtt: float = 0.0

    def seconds(self, up: float, down: float) -> float:
        """Return the time for a request and a reply with these numbers of bytes."""
        return self.rtt + 8 * up / self.up + 8 * down / self.down


@dataclass(frozen=True)
class Prices:
    """Prices, in any currency.

    Attributes:
        core: the price of one processor core per hour. Each edge and the cloud pay for one core
            during the whole run.
        gb: the price of a gigabyte that an edge or the cloud sends.
    """

    core: float = 0.0
    gb: float = 0.0


@dataclass(frozen=True)
class Tier:
    """The costs of a node of one tier, per round.

    Attributes:
        name: device, edge or cloud.
        nodes: the number of nodes in the tier.
        up, down: the payload bytes that a node sends to and receives from its parent.
        processor: processor time in seconds, without gradients; 0 for devices.
        memory: the bytes of its process, without data.
        money: the price of all nodes of the tier for the whole run.
    """

    name: str
    nodes: int
    up: float
    down: float
    processor: float
    memory: float
    money: float


@dataclass(frozen=True)
class Cost:
    """The costs of a federation.

    Attributes:
        tiers: devices, edges, cloud.
        parts: the parts of a round's time, in seconds.
        rounds: the number of rounds.
        payload: the bytes on all links in the whole run.
    """

    tiers: tuple[Tier, ...]
    parts: Mapping[str, float]
    rounds: int
    payload: int

    @property
    def round_s(self) -> float:
        """The time of a round in seconds."""
        return sum(self.parts.values())

    @property
    def bottleneck(self) -> str:
        """The part that takes most of a round's time."""
        return max(self.parts, key=lambda part: self.parts[part])


@dataclass(frozen=True)
class Scenario:
    """The size, links and prices of a federation.

    Attributes:
        devices: the number of devices.
        edges: the number of edges; None: the number that makes a round shortest.
        device: the speed of a device's link.
        edge: the speed of an edge's link.
        gradient: the time of a device's gradient in seconds.
        prices: the prices; None: they are not known.
    """

    devices: int
    edges: int | None = None
    device: LinkSpeed = LinkSpeed()
    edge: LinkSpeed = LinkSpeed()
    gradient: float = 0.0
    prices: Prices | None = None


def best_edges(config: Config, d: int, devices: int, measured: Constants = MEASURED) -> int:
    """Return the number of edges with the shortest rounds.

    With more edges, each edge has fewer devices, but the cloud averages more reports. With N
    devices and Q edges, the time is N/Q * (edge's time per device) + Q * (cloud's time per report),
    which is smallest if both terms are equal.
    """
    steps = config.algorithm.edge_steps
    device = steps * measured.ballot.at(d) + measured.base.at(d)
    return min(devices, max(1, round(math.sqrt(devices * device / measured.report.at(d)))))


def cost(config: Config, plan: Plan, scenario: Scenario, measured: Constants = MEASURED) -> Cost:
    """Return the costs of a configuration in a scenario.

    Args:
        config: a resolved configuration; its tree of nodes is ignored.
        plan: its plan for the model.
        scenario: the size, the links and the prices.
        measured: the measured costs.
    """
    algorithm, settings, sizes = plan.algorithm, config.algorithm, plan.sizes
    d, opening = algorithm.layout.d, sizes.opening
    edges = scenario.edges or best_edges(config, d, scenario.devices, measured)
    clusters = [len(range(i, scenario.devices, edges)) for i in range(edges)]
    steps, rounds, most = settings.edge_steps, settings.rounds, max(clusters)
    sent = forecast(config, plan, clusters=clusters).payload()
    participants = sample_size(settings.participation, most)
    decision = algorithm.decision_size(participants)
    report = algorithm.report_size(participants) + sizes.buffers
    counting = measured.decision.at(d) + participants * measured.ballot.at(d)
    syncing = measured.edge_round.at(d) + most * measured.base.at(d)
    averaging = measured.cloud_round.at(d) + edges * measured.report.at(d)
    device, edge = scenario.device, scenario.edge
    gradients = steps * local_steps_of(algorithm) + opening_of(algorithm).opening_batches
    parts = {
        "gradients": gradients * scenario.gradient,
        "device links": steps * device.seconds(sizes.ballot, decision)
        + device.seconds(sizes.scales + opening.device, sizes.downlink + opening.answer),
        "edges' processors": steps * counting + syncing,
        "edge links": edge.seconds(
            report + opening.edge, sizes.downlink + sizes.edges + opening.cloud
        ),
        "the cloud's processor": averaging,
    }
    seconds = rounds * sum(parts.values())

    def money(nodes: int, out: float) -> float:
        prices = scenario.prices or Prices()
        return nodes * seconds / HOUR_S * prices.core + out / GB * prices.gb

    def node(link: str, nodes: int) -> float:
        return sent[link] / (nodes * rounds)

    def memory(role: Role, children: int) -> int:
        return process_memory(role) + model_memory(plan, role, children)

    tiers = (
        Tier(
            "device", scenario.devices, node("device_up", scenario.devices),
            node("device_down", scenario.devices), 0.0, memory("device", 1), 0.0,
        ),
        Tier(
            "edge", edges, node("edge_up", edges), node("edge_down", edges),
            steps * counting + syncing, memory("edge", most),
            money(edges, sent["device_down"] + sent["edge_up"]),
        ),
        Tier("cloud", 1, 0.0, 0.0, averaging, memory("cloud", edges), money(1, sent["edge_down"])),
    )  # fmt: skip
    return Cost(tiers, parts, rounds, sum(sent.values()))
