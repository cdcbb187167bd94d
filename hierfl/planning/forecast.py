"""Forecasts the payload bytes of a run on each link, and compares them with float32.

The forecast assumes that no node is ever absent. It is exact if the sizes of the algorithm and the
codecs are.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from hierfl.config import Config
from hierfl.numerics.client_sampling import count_participants
from hierfl.planning.ballot_sums import count_masked_ballot_bytes
from hierfl.planning.plan import RunPlan, count_exact_bases


@dataclass(frozen=True)
class PayloadForecast:
    """The predicted size and count of one kind of payload on one link.

    Attributes:
        link: the tier and direction, as named in the run folder's files: device_up, device_down,
            edge_up, edge_down and, with regions, region_up and region_down.
        kind: the kind of payload, such as "ballot" or "report".
        period: how often a node sends or receives this payload, such as "step" or "round".
        size_bytes: the size of one payload.
        float32_bytes: the size of one payload with 32 bits per coordinate.
        count: the number of these payloads in the whole run, over all nodes.
    """

    link: str
    kind: str
    period: str
    size_bytes: int
    float32_bytes: int
    count: int


@dataclass(frozen=True)
class TrafficForecast:
    """The forecast of a run's payloads.

    Attributes:
        d: the number of the model's parameters.
        items: the payloads, link by link from the devices up; empty for a Flower app.
        is_paced: whether `round_time` is set, so that devices may take more steps than forecast.
    """

    d: int
    items: tuple[PayloadForecast, ...]
    is_paced: bool = False

    def sum_payload_bytes(self) -> dict[str, int]:
        """Return the bytes on each link over the whole run."""
        return self._sum_by_link(lambda item: item.size_bytes)

    def sum_float32_bytes(self) -> dict[str, int]:
        """Return the bytes on each link with 32 bits per coordinate."""
        return self._sum_by_link(lambda item: item.float32_bytes)

    def _sum_by_link(self, length: Callable[[PayloadForecast], int]) -> dict[str, int]:
        sums = Counter[str]()
        for item in self.items:
            sums[item.link] += length(item) * item.count
        return dict(sums)

    def estimate_float32_bytes(self, sent: Mapping[str, int]) -> dict[str, int]:
        """Return, by link, the bytes that float32 would have needed in a run that sent `sent`.

        If nodes were absent in some steps, their tier has sent fewer ballots or reports. The result
        is reduced in the same proportion. Payloads that were sent again are not counted.
        """
        if not self.items:
            return {}
        planned = self.sum_payload_bytes()
        float32_bytes = self.sum_float32_bytes()
        participation_by_tier = {
            link.removesuffix("_up"): min(1.0, sent.get(link, 0) / planned[link])
            for link in planned
            if link.endswith("_up")
        }
        if self.is_paced:
            participation_by_tier["device"] = sent.get("device_up", 0) / planned["device_up"]
        return {
            link: round(float32_bytes[link] * participation_by_tier[link.partition("_")[0]])
            for link in float32_bytes
        }


def forecast_traffic(
    config: Config,
    plan: RunPlan,
    metrics: int = 0,
    clusters: Sequence[int] | None = None,
    masked_metrics: int = 0,
) -> TrafficForecast:
    """Predict the payloads on each link for a resolved configuration.

    In a round of T steps a device sends T ballots (votes) and receives T - 1 decisions (their
    results); instead of the last decision it receives the next global model. The initial model is
    sent to edges; devices build it themselves, unless the run starts from a file.

    Args:
        config: the configuration.
        plan: the run plan for this configuration and model.
        metrics: the size in bytes of a device's evaluation result; 0 if devices do not evaluate.
        clusters: the number of devices of each edge; None: as in the configuration.
        masked_metrics: the size of that result in a secure sum; 0: the same.
    """
    sizes = plan.sizes
    d = plan.algorithm.layout.d
    rounds = config.algorithm.rounds
    steps = config.algorithm.edge_steps
    late_joiners = config.tree.later
    inner = [
        entry for entry in config.tree.inner if not clusters and entry.node.name not in late_joiners
    ]
    regions = [(entry, rounds * entry.rounds) for entry in inner if entry.node.edges]
    region_rounds = sum(node_rounds for _, node_rounds in regions)
    parents = {entry.parent for entry in inner if entry.node.devices}
    # Regions receive what their parent sends to edges, too:
    edge_parent_region_rounds = sum(
        node_rounds for entry, node_rounds in regions if entry.parent in parents
    )
    corrected_region_rounds = region_rounds if plan.region_drift else edge_parent_region_rounds
    control_bytes = plan.region_drift.size if plan.region_drift else 0
    # Below a region with several rounds, a change does not lead exactly to the cloud's base.
    rounded = [entry.node for entry in inner if entry.rounds > 1]
    rounded_nodes = {
        "device_down": sum(len({*node.devices} - late_joiners) for node in rounded),
        "edge_down": sum(not node.edges for node in rounded),
        "region_down": sum(bool(node.edges) for node in rounded),
    }
    cluster_sizes_and_rounds = [
        (len({*entry.node.devices} - late_joiners), rounds * entry.rounds)
        for entry in inner
        if entry.node.devices
    ]
    cluster_sizes_and_rounds += [(size, rounds) for size in clusters or ()]
    edges = len(cluster_sizes_and_rounds)
    devices = sum(size for size, _ in cluster_sizes_and_rounds)
    # Sums over the rounds of each edge:
    edge_rounds = sum(node_rounds for _, node_rounds in cluster_sizes_and_rounds)
    device_rounds = sum(size * node_rounds for size, node_rounds in cluster_sizes_and_rounds)
    share = config.algorithm.participation
    ballots = [
        (count_participants(share, size), node_rounds)
        for size, node_rounds in cluster_sizes_and_rounds
    ]
    participants = sum(count * node_rounds for count, node_rounds in ballots)
    model_bytes = 4 * d
    buffer_bytes = sizes.buffers
    first_base_bytes = buffer_bytes if config.start_from is None else sizes.whole_model
    # The number of payloads by their size:
    decisions = Counter[int]()
    reports = Counter[int]()
    region_reports = Counter[int]()
    votes = Counter[int]()
    for count, node_rounds in ballots:
        size = (
            count_masked_ballot_bytes(plan.algorithm, count) if config.is_masked else sizes.ballot
        )
        votes[size] += steps * count * node_rounds
        decisions[plan.algorithm.decision_size(count)] += (steps - 1) * count * node_rounds
        reports[plan.algorithm.report_size(count) + buffer_bytes] += node_rounds
    for entry, node_rounds in regions:
        region_reports[plan.uplinks[entry.node.name].sizes().most + buffer_bytes] += node_rounds

    evaluations = -(-rounds // config.evaluate.every)  # the last round is always evaluated

    def make_evaluation_item(link: str, nodes: int) -> PayloadForecast:
        is_masked = config.is_masked and link == "device_up"
        size = (is_masked and masked_metrics) or metrics
        return PayloadForecast(
            link, "metrics", "evaluation", size, size, evaluations * nodes * bool(metrics)
        )

    def make_round_item(link: str, what: str, size: int, full: int, times: int) -> PayloadForecast:
        return PayloadForecast(link, what, "round", size, full, times if size else 0)

    def make_items_by_size(
        link: str, what: str, per: str, full: int, times: Counter[int]
    ) -> list[PayloadForecast]:
        return [
            PayloadForecast(link, what, per, size, full, count) for size, count in times.items()
        ]

    def make_exact_model_item(link: str) -> PayloadForecast:
        bases = count_exact_bases(config)
        period = "run" if bases == 1 else "cloud round"
        count = bases * rounded_nodes[link]
        return PayloadForecast(link, "exact model", period, model_bytes, model_bytes, count)

    opening_lengths = sizes.opening
    items = (
        *make_items_by_size("device_up", "ballot", "step", model_bytes, votes),
        make_round_item("device_up", "scales", sizes.scales, sizes.scales, participants),
        make_round_item(
            "device_up",
            "buffers",
            buffer_bytes * (1 + config.is_masked),
            buffer_bytes,
            participants,
        ),
        make_round_item("device_up", "opening", opening_lengths.device, model_bytes, participants),
        make_evaluation_item("device_up", devices),
        make_round_item(
            "device_down", "opening", opening_lengths.answer, model_bytes, participants
        ),
        *make_items_by_size("device_down", "decision", "step but last", model_bytes, decisions),
        PayloadForecast(
            "device_down",
            "change",
            "round",
            sizes.downlink,
            model_bytes + buffer_bytes,
            device_rounds,
        ),
        PayloadForecast(
            "device_down",
            "model",
            "run",
            first_base_bytes,
            first_base_bytes,
            devices if first_base_bytes else 0,
        ),
        make_exact_model_item("device_down"),
        *make_items_by_size("edge_up", "report", "round", model_bytes + buffer_bytes, reports),
        make_evaluation_item("edge_up", edges),
        make_round_item("edge_up", "opening", opening_lengths.edge, model_bytes, edge_rounds),
        make_round_item("edge_down", "opening", opening_lengths.cloud, model_bytes, edge_rounds),
        make_round_item("edge_down", "for edges", sizes.edges, model_bytes, edge_rounds),
        PayloadForecast(
            "edge_down", "change", "round", sizes.downlink, model_bytes + buffer_bytes, edge_rounds
        ),
        PayloadForecast(
            "edge_down", "model", "run", sizes.whole_model, model_bytes + buffer_bytes, edges
        ),
        make_exact_model_item("edge_down"),
        *make_items_by_size(
            "region_up", "report", "round", model_bytes + buffer_bytes, region_reports
        ),
        make_round_item("region_up", "correction", control_bytes, model_bytes, region_rounds),
        make_evaluation_item("region_up", len(regions)),
        make_round_item(
            "region_down", "opening", opening_lengths.cloud, model_bytes, edge_parent_region_rounds
        ),
        make_round_item(
            "region_down", "for edges", sizes.edges, model_bytes, corrected_region_rounds
        ),
        PayloadForecast(
            "region_down",
            "change",
            "round",
            sizes.downlink,
            model_bytes + buffer_bytes,
            region_rounds,
        ),
        PayloadForecast(
            "region_down",
            "model",
            "run",
            sizes.whole_model,
            model_bytes + buffer_bytes,
            len(regions),
        ),
        make_exact_model_item("region_down"),
    )
    is_paced = config.algorithm.round_time is not None
    return TrafficForecast(d, tuple(item for item in items if item.count), is_paced)


def format_compression_ratio(float32_bytes: int, sent_bytes: int) -> str:
    """Return the ratio of `float32_bytes` to `sent_bytes` as text.

    >>> [format_compression_ratio(320, sent) for sent in (10, 50, 8000, 0)]
    ['32x', '6.4x', '0.04x', '-']
    """
    if not sent_bytes:
        return "-"
    ratio = float32_bytes / sent_bytes
    if 0 < ratio < 0.95:
        return f"{ratio:.2g}x"
    return f"{ratio:.0f}x" if ratio >= 9.95 else f"{ratio:.1f}x"
