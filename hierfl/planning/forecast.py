"""Forecasts the payload bytes of a run on each link, and compares them with float32.

The forecast assumes that no node is ever absent. It is exact if the sizes of the algorithm and the
codecs are.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from hierfl.config import Config
from hierfl.config.quantities import bits_per_second
from hierfl.numerics.client_sampling import sample_size
from hierfl.planning.plan import Plan
from hierfl.planning.sums import ballot_size


@dataclass(frozen=True)
class Item:
    """One kind of payload on one link.

    Attributes:
        link: its name in the run folder's files, for a tier and a direction: device_up,
            device_down, edge_up, edge_down and, with regions, region_up and region_down.
        what: the kind of payload.
        per: the period in which a node sends or receives one of them.
        size: its length in bytes.
        float32: its length with 32 bits per coordinate, in bytes.
        times: the number of them in the whole run, over all nodes.
    """

    link: str
    what: str
    per: str
    size: int
    float32: int
    times: int


@dataclass(frozen=True)
class Forecast:
    """The forecast of a run's payloads.

    Attributes:
        d: the number of the model's parameters.
        items: the payloads, link by link from the devices up; empty for a Flower app.
        is_paced: whether devices may take more steps than these are for (`round_time`).
    """

    d: int
    items: tuple[Item, ...]
    is_paced: bool = False

    def payload(self) -> dict[str, int]:
        """Return the bytes on each link over the whole run."""
        return self._sum(lambda item: item.size)

    def float32(self) -> dict[str, int]:
        """Return the bytes on each link with 32 bits per coordinate."""
        return self._sum(lambda item: item.float32)

    def _sum(self, length: Callable[[Item], int]) -> dict[str, int]:
        sums = Counter[str]()
        for item in self.items:
            sums[item.link] += length(item) * item.times
        return dict(sums)

    def float32_of(self, sent: Mapping[str, int]) -> dict[str, int]:
        """Return the bytes that float32 would have taken in a run that has `sent`, by link.

        If nodes were absent in some steps, their tier has sent fewer ballots or reports. The result
        is reduced in the same proportion. Payloads that were sent again are not counted.
        """
        if not self.items:
            return {}
        planned, full = self.payload(), self.float32()
        took_part = {
            link.removesuffix("_up"): min(1.0, sent.get(link, 0) / planned[link])
            for link in planned
            if link.endswith("_up")
        }
        if self.is_paced:
            took_part["device"] = sent.get("device_up", 0) / planned["device_up"]
        return {link: round(full[link] * took_part[link.partition("_")[0]]) for link in full}


def forecast(
    config: Config, plan: Plan, metrics: int = 0, clusters: Sequence[int] | None = None
) -> Forecast:
    """Return the forecast of a resolved configuration.

    In a round of T steps a device sends T ballots and receives T - 1 decisions; instead of the last
    decision it receives the next base. There is one more base than rounds. The first one is sent to
    edges; devices build it themselves, unless the run starts from a file.

    Args:
        config: the configuration.
        plan: its plan for the model.
        metrics: the bytes of an evaluation by a device; 0: devices do not evaluate.
        clusters: the number of devices of each edge; None: as in the configuration.
    """
    sizes, d = plan.sizes, plan.algorithm.layout.d
    rounds, steps = config.algorithm.rounds, config.algorithm.edge_steps
    later = config.tree.later
    inner = [one for one in config.tree.inner if not clusters and one.node.name not in later]
    regions = [(one, rounds * one.rounds) for one in inner if one.node.edges]
    region_rounds = sum(own for _, own in regions)
    parents = {one.parent for one in inner if one.node.devices}
    # Regions receive what their parent sends to edges, too:
    beside = sum(own for one, own in regions if one.parent in parents)
    sizes_of = [
        (len({*one.node.devices} - later), rounds * one.rounds) for one in inner if one.node.devices
    ]
    sizes_of += [(size, rounds) for size in clusters or ()]
    edges, devices = len(sizes_of), sum(size for size, _ in sizes_of)
    # Sums over the rounds of each edge:
    edge_rounds = sum(own for _, own in sizes_of)
    device_rounds = sum(size * own for size, own in sizes_of)
    share = config.algorithm.participation
    ballots = [(sample_size(share, size), own) for size, own in sizes_of]
    participants = sum(count * own for count, own in ballots)
    model, extra = 4 * d, sizes.buffers
    first = extra if config.start_from is None else sizes.whole
    # The number of payloads by their size:
    decisions, reports, region_reports = Counter[int](), Counter[int](), Counter[int]()
    votes = Counter[int]()
    for count, own in ballots:
        size = ballot_size(plan.algorithm, count) if config.is_masked else sizes.ballot
        votes[size] += steps * count * own
        decisions[plan.algorithm.decision_size(count)] += (steps - 1) * count * own
        reports[plan.algorithm.report_size(count) + extra] += own
    for one, own in regions:
        region_reports[plan.uplinks[one.node.name].sizes().most + extra] += own

    evaluations = -(-rounds // config.evaluate.every)  # the last round is always evaluated

    def evaluation(link: str, nodes: int) -> Item:
        return Item(
            link, "metrics", "evaluation", metrics, metrics, evaluations * nodes * bool(metrics)
        )

    def once(link: str, what: str, size: int, full: int, times: int) -> Item:
        return Item(link, what, "round", size, full, times if size else 0)

    def of_sizes(link: str, what: str, per: str, full: int, times: Counter[int]) -> list[Item]:
        return [Item(link, what, per, size, full, count) for size, count in times.items()]

    exchange = sizes.opening
    items = (
        *of_sizes("device_up", "ballot", "step", model, votes),
        once("device_up", "scales", sizes.scales, sizes.scales, participants),
        once("device_up", "buffers", extra * (1 + config.is_masked), extra, participants),
        once("device_up", "opening", exchange.device, model, participants),
        evaluation("device_up", devices),
        once("device_down", "opening", exchange.answer, model, participants),
        *of_sizes("device_down", "decision", "step but last", model, decisions),
        Item("device_down", "change", "round", sizes.downlink, model + extra, device_rounds),
        Item("device_down", "model", "run", first, first, devices if first else 0),
        *of_sizes("edge_up", "report", "round", model + extra, reports),
        evaluation("edge_up", edges),
        once("edge_up", "opening", exchange.edge, model, edge_rounds),
        once("edge_down", "opening", exchange.cloud, model, edge_rounds),
        once("edge_down", "for edges", sizes.edges, model, edge_rounds),
        Item("edge_down", "change", "round", sizes.downlink, model + extra, edge_rounds),
        Item("edge_down", "model", "run", sizes.whole, model + extra, edges),
        *of_sizes("region_up", "report", "round", model + extra, region_reports),
        evaluation("region_up", len(regions)),
        once("region_down", "opening", exchange.cloud, model, beside),
        once("region_down", "for edges", sizes.edges, model, beside),
        Item("region_down", "change", "round", sizes.downlink, model + extra, region_rounds),
        Item("region_down", "model", "run", sizes.whole, model + extra, len(regions)),
    )  # fmt: skip
    is_paced = config.algorithm.round_time is not None
    return Forecast(d, tuple(item for item in items if item.times), is_paced)


def too_slow(config: Config, expected: Forecast) -> Iterator[tuple[Item, str, float]]:
    """Yield the payloads that take longer on a testbed's link than `quorum.heartbeat`.

    Heartbeats wait behind such a payload, so a node and its parent could close the link again and
    again.

    Yields:
        The payload, the name of the node with the slowest link, and the time in seconds.
    """
    links = {
        name: (role, config.links.of(role, name))
        for name, role in config.tree.roles.items()
        if role != "cloud"
    }
    # A device that has lost its state gets the whole model, which others build themselves.
    whole = Item("device_down", "model", "loss", 4 * expected.d, 4 * expected.d, 1)
    others = (item for item in expected.items if (item.link, item.what) != (whole.link, whole.what))
    for item in (whole, *others):
        tier, _, way = item.link.partition("_")
        rates = {name: getattr(link, way) for name, (role, link) in links.items() if role == tier}
        bits = {name: bits_per_second(rate) for name, rate in rates.items() if rate}
        if bits:
            slowest = min(bits, key=bits.__getitem__)
            seconds = 8 * item.size / bits[slowest]
            if seconds > config.quorum.heartbeat:
                yield item, slowest, seconds


def times(full: int, sent: int) -> str:
    """Return the ratio of `full` to `sent` as text.

    >>> times(320, 10), times(66, 10), times(10, 0)
    ('32x', '6.6x', '-')
    """
    if not sent:
        return "-"
    ratio = full / sent
    return f"{ratio:.0f}x" if ratio >= 9.95 else f"{ratio:.1f}x"
