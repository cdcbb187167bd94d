"""Forecasts the payload bytes of a run on each link, and compares them with float32.

The forecast assumes that no node is ever absent. The forecast is exact if the sizes that the
algorithm and the codecs state are exact.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hierfl.algorithms.common_scales import CommonScalesMixin
from hierfl.config import Config
from hierfl.config.tree import InnerNode
from hierfl.numerics.client_sampling import count_participants
from hierfl.planning.ballot_sums import count_masked_ballot_bytes
from hierfl.planning.plan import RunPlan, count_exact_bases, find_search_lr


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
        return self._sum_by_link(lambda payload: payload.size_bytes)

    def sum_float32_bytes(self) -> dict[str, int]:
        """Return the bytes on each link with 32 bits per coordinate."""
        return self._sum_by_link(lambda payload: payload.float32_bytes)

    def _sum_by_link(self, length: Callable[[PayloadForecast], int]) -> dict[str, int]:
        sums = Counter[str]()
        for payload in self.items:
            sums[payload.link] += length(payload) * payload.count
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
        masked_metrics: the size of a device's evaluation result in a secure sum; 0: as large as
            `metrics`.
    """
    forecaster = _PayloadForecaster(config, plan, clusters, metrics, masked_metrics)
    payloads = (
        *forecaster.list_device_payloads(),
        *forecaster.list_edge_payloads(),
        *forecaster.list_region_payloads(),
    )
    sent = tuple(payload for payload in payloads if payload.count)
    is_paced = config.algorithm.round_time is not None
    return TrafficForecast(plan.algorithm.layout.d, sent, is_paced)


class _ClusterSize(NamedTuple):
    """The numbers that determine the traffic of an edge and its devices.

    Attributes:
        devices: the number of the edge's devices.
        voters: the number of devices that are drawn to vote in a round.
        rounds: the number of the edge's rounds in the whole run.
    """

    devices: int
    voters: int
    rounds: int


def _measure_clusters(
    config: Config,
    inner: Sequence[InnerNode],
    late_joiners: frozenset[str],
    device_counts: Sequence[int],
) -> list[_ClusterSize]:
    """Return the sizes of the edges among `inner`, and of edges with the given device counts."""
    rounds = config.algorithm.rounds
    sizes_and_rounds = [
        (len({*entry.node.devices} - late_joiners), rounds * entry.rounds)
        for entry in inner
        if entry.node.devices
    ]
    sizes_and_rounds += [(size, rounds) for size in device_counts]
    share = config.algorithm.participation
    return [
        _ClusterSize(size, count_participants(share, size), edge_rounds)
        for size, edge_rounds in sizes_and_rounds
    ]


class _PayloadForecaster:
    """Lists the payloads on the links of each tier; see `forecast_traffic` for the arguments.

    The lists include payloads that the run never sends, with a count of 0.
    """

    def __init__(
        self,
        config: Config,
        plan: RunPlan,
        clusters: Sequence[int] | None,
        metrics: int,
        masked_metrics: int,
    ) -> None:
        self._config = config
        self._plan = plan
        self._metrics_bytes = metrics
        self._masked_metrics_bytes = masked_metrics
        self._late_joiners = config.tree.later
        self._inner = [
            entry
            for entry in config.tree.inner
            if not clusters and entry.node.name not in self._late_joiners
        ]
        # Below a region with several rounds, a change does not lead exactly to the cloud's base.
        self._rounded = [entry.node for entry in self._inner if entry.rounds > 1]
        self._clusters = _measure_clusters(config, self._inner, self._late_joiners, clusters or ())
        self._vector_bytes = 4 * plan.algorithm.layout.d
        self._model_bytes = self._vector_bytes + plan.sizes.buffers

    def list_device_payloads(self) -> list[PayloadForecast]:
        """Return the payloads between devices and their edges."""
        config = self._config
        sizes = self._plan.sizes
        vector = self._vector_bytes
        devices = sum(cluster.devices for cluster in self._clusters)
        device_rounds = sum(cluster.devices * cluster.rounds for cluster in self._clusters)
        voter_rounds = sum(cluster.voters * cluster.rounds for cluster in self._clusters)
        rounded = sum(len({*node.devices} - self._late_joiners) for node in self._rounded)
        sent_buffers = sizes.buffers
        if config.is_masked and sent_buffers:
            sent_buffers = 2 * sent_buffers + 8  # 64 bits for each value, and for their weight
        first_base = sizes.buffers if config.start_from is None else sizes.whole_model
        if find_search_lr(config):  # the base comes again with its rate, as a hash and buffers
            first_base += sizes.buffers
        votes, decisions = self._count_step_payloads()
        common_scales = 0
        if isinstance(algorithm := self._plan.algorithm, CommonScalesMixin):
            # Their float32 come with the request for a key, and again with that for a ballot.
            common_scales = 2 * 4 * algorithm.common_means.size
        # In the first round, no device has measured its scales yet.
        later_voter_rounds = voter_rounds - sum(cluster.voters for cluster in self._clusters)
        return [
            *_forecast_by_size("device_up", "ballot", "step", vector, votes),
            _forecast_per_round("device_up", "scales", sizes.scales, sizes.scales, voter_rounds),
            _forecast_per_round("device_up", "buffers", sent_buffers, sizes.buffers, voter_rounds),
            _forecast_per_round("device_up", "opening", sizes.opening.device, vector, voter_rounds),
            self._forecast_evaluations("device_up", devices),
            _forecast_per_round(
                "device_down", "opening", sizes.opening.answer, vector, voter_rounds
            ),
            _forecast_per_round(
                "device_down", "scales", common_scales, common_scales, later_voter_rounds
            ),
            *_forecast_by_size("device_down", "decision", "step but last", vector, decisions),
            self._forecast_changes("device_down", device_rounds),
            PayloadForecast(
                "device_down", "model", "run", first_base, first_base, devices if first_base else 0
            ),
            self._forecast_exact_models("device_down", rounded),
        ]

    def list_edge_payloads(self) -> list[PayloadForecast]:
        """Return the payloads between edges and their parents."""
        sizes = self._plan.sizes
        vector = self._vector_bytes
        model = self._model_bytes
        edges = len(self._clusters)
        edge_rounds = sum(cluster.rounds for cluster in self._clusters)
        reports = Counter[int]()
        for _, voters, rounds in self._clusters:
            reports[self._plan.algorithm.report_size(voters) + sizes.buffers] += rounds
        return [
            *_forecast_by_size("edge_up", "report", "round", model, reports),
            self._forecast_evaluations("edge_up", edges),
            _forecast_per_round("edge_up", "opening", sizes.opening.edge, vector, edge_rounds),
            _forecast_per_round("edge_down", "opening", sizes.opening.cloud, vector, edge_rounds),
            _forecast_per_round("edge_down", "for edges", sizes.edges, vector, edge_rounds),
            self._forecast_changes("edge_down", edge_rounds),
            PayloadForecast("edge_down", "model", "run", sizes.whole_model, model, edges),
            self._forecast_exact_models("edge_down", sum(not node.edges for node in self._rounded)),
        ]

    def list_region_payloads(self) -> list[PayloadForecast]:
        """Return the payloads between regions and their parents."""
        plan = self._plan
        sizes = plan.sizes
        vector = self._vector_bytes
        model = self._model_bytes
        rounds = self._config.algorithm.rounds
        regions = [entry for entry in self._inner if entry.node.edges]
        region_rounds = sum(rounds * region.rounds for region in regions)
        # A region beside an edge also receives what their common parent sends to its edges.
        edge_parents = {entry.parent for entry in self._inner if entry.node.devices}
        beside_edges = sum(
            rounds * region.rounds for region in regions if region.parent in edge_parents
        )
        corrected_rounds = region_rounds if plan.region_drift else beside_edges
        control_bytes = plan.region_drift.size if plan.region_drift else 0
        rounded = sum(bool(node.edges) for node in self._rounded)
        reports = Counter[int]()
        for region in regions:
            size = plan.uplinks[region.node.name].sizes().most + sizes.buffers
            reports[size] += rounds * region.rounds
        return [
            *_forecast_by_size("region_up", "report", "round", model, reports),
            _forecast_per_round("region_up", "correction", control_bytes, vector, region_rounds),
            self._forecast_evaluations("region_up", len(regions)),
            _forecast_per_round(
                "region_down", "opening", sizes.opening.cloud, vector, beside_edges
            ),
            _forecast_per_round("region_down", "for edges", sizes.edges, vector, corrected_rounds),
            self._forecast_changes("region_down", region_rounds),
            PayloadForecast("region_down", "model", "run", sizes.whole_model, model, len(regions)),
            self._forecast_exact_models("region_down", rounded),
        ]

    def _count_step_payloads(self) -> tuple[Counter[int], Counter[int]]:
        """Return the number of the run's ballots, and the number of its decisions, by size."""
        algorithm = self._plan.algorithm
        steps = self._config.algorithm.edge_steps
        votes = Counter[int]()
        decisions = Counter[int]()
        for _, voters, rounds in self._clusters:
            size = self._plan.sizes.ballot
            if self._config.is_masked:
                size = count_masked_ballot_bytes(algorithm, voters)
            votes[size] += steps * voters * rounds
            decisions[algorithm.decision_size(voters)] += (steps - 1) * voters * rounds
        return votes, decisions

    def _forecast_evaluations(self, link: str, nodes: int) -> PayloadForecast:
        """Return the results of evaluations that a number of nodes send over a link."""
        config = self._config
        # The last round is always evaluated, so the quotient is rounded up.
        evaluations = -(-config.algorithm.rounds // config.evaluate.every)
        is_masked = config.is_masked and link == "device_up"
        size = (is_masked and self._masked_metrics_bytes) or self._metrics_bytes
        count = evaluations * nodes if self._metrics_bytes else 0
        return PayloadForecast(link, "metrics", "evaluation", size, size, count)

    def _forecast_changes(self, link: str, count: int) -> PayloadForecast:
        """Return the changes of the global model that are sent down a link."""
        size = self._plan.sizes.downlink
        return PayloadForecast(link, "change", "round", size, self._model_bytes, count)

    def _forecast_exact_models(self, link: str, nodes: int) -> PayloadForecast:
        """Return the unrounded models that a number of nodes below regions receive."""
        bases = count_exact_bases(self._config)
        period = "run" if bases == 1 else "cloud round"
        size = self._vector_bytes
        return PayloadForecast(link, "exact model", period, size, size, bases * nodes)


def _forecast_per_round(
    link: str, kind: str, size: int, float32_bytes: int, count: int
) -> PayloadForecast:
    """Return a payload that is sent once in a round, unless its size is 0."""
    return PayloadForecast(link, kind, "round", size, float32_bytes, count if size else 0)


def _forecast_by_size(
    link: str, kind: str, period: str, float32_bytes: int, counts_by_size: Counter[int]
) -> list[PayloadForecast]:
    """Return a forecast for each size of a payload whose size differs between the senders."""
    return [
        PayloadForecast(link, kind, period, size, float32_bytes, count)
        for size, count in counts_by_size.items()
    ]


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
