"""Carries per-device metrics through edges, for strategies with custom metric aggregation.

Flower's strategies average models and metrics, and edges do so with the same weights, so the
average of the edges' averages equals the average over all devices. An app's own aggregation
function may take a maximum or a quantile instead. In that case each edge adds its devices' metrics
to its reply, without their names, and the function is called with these metrics.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import product

from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import Strategy

from hierfl.flower.strategy_checks import get_weight_key, unwrap_strategy

NODE_METRICS_KEY = "hierfl.metrics"
"""The record with which the cloud asks for the nodes' metrics, and an edge returns them.

The request says whether the metrics are `wanted`, and which metric is the `weight` of a node's
reply. Every message of a strategy has this record.
"""

AGGREGATOR_ATTRIBUTES = ("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn")

MetricsAggregator = Callable[[list[RecordDict], str], MetricRecord]


def request_node_metrics(strategy: Strategy, messages: Sequence[Message]) -> None:
    """Tell edges, in a strategy's messages, whether to return the metrics of each device.

    The messages also name the metric by which the strategy weights replies. The strategy's custom
    aggregation functions are wrapped, so that they get per-device metrics.
    """
    is_wanted = False
    for layer, name, function in _iter_custom_aggregators(strategy):
        is_wanted = True
        if not isinstance(function, _NodeMetricsAggregator):
            setattr(layer, name, _NodeMetricsAggregator(function))
    # Messages often share one content object, which needs the record only once.
    for content in {id(message.content): message.content for message in messages}.values():
        content[NODE_METRICS_KEY] = ConfigRecord(
            {"wanted": is_wanted, "weight": get_weight_key(strategy)}
        )


def _iter_custom_aggregators(strategy: Strategy) -> Iterator[tuple[object, str, MetricsAggregator]]:
    """Yield (strategy layer, attribute name, function) for each custom metric aggregator."""
    for layer, name in product(unwrap_strategy(strategy), AGGREGATOR_ATTRIBUTES):
        function = getattr(layer, name, None)
        if isinstance(function, _NodeMetricsAggregator) or not (
            function is None or is_library_function(function)
        ):
            yield layer, name, function


def get_requested_weight_key(request: RecordDict) -> str | None:
    """Return the metric by which the cloud's message asks to weight replies, or None."""
    name = request.config_records.get(NODE_METRICS_KEY, ConfigRecord()).get("weight")
    return name if isinstance(name, str) else None


class _NodeMetricsAggregator:
    """Wraps a metric aggregation function so that it gets the devices' metrics, not the edges'."""

    def __init__(self, function: MetricsAggregator) -> None:
        self._function = function

    def __call__(self, contents: list[RecordDict], weighted_by: str) -> MetricRecord:
        return self._function(
            [node for content in contents for node in _unpack_node_metrics(content)], weighted_by
        )


def is_library_function(function: object) -> bool:
    """Return whether a function or method is Flower's or hierfl's own, and not the app's."""
    return str(getattr(function, "__module__", "")).partition(".")[0] in ("flwr", "hierfl")


def build_node_metrics_record(
    request: RecordDict, strategy: Strategy, replies: Iterable[Message]
) -> RecordDict:
    """Return the per-device metrics for an edge's reply; empty unless the cloud wants them.

    If the edge's strategy has custom metric aggregators itself, the cloud gets only their results.

    Args:
        request: the cloud's message.
        strategy: the edge's strategy.
        replies: the replies of the edge's children, without errors.
    """
    is_wanted = request.config_records.get(NODE_METRICS_KEY, ConfigRecord()).get("wanted")
    if not is_wanted or any(_iter_custom_aggregators(strategy)):
        return RecordDict()
    nodes = [
        json.dumps(dict(metrics))
        for reply in replies
        for node_content in _unpack_node_metrics(reply.content)
        for metrics in node_content.metric_records.values()
    ]
    return RecordDict({NODE_METRICS_KEY: ConfigRecord({"nodes": nodes})})


def _unpack_node_metrics(content: RecordDict) -> list[RecordDict]:
    """Return the nodes' metrics in an edge's reply; a node's own reply is returned as it is."""
    nodes = content.config_records.get(NODE_METRICS_KEY, ConfigRecord()).get("nodes")
    if not isinstance(nodes, list):
        return [content]
    name = next(iter(content.metric_records))
    return [RecordDict({name: MetricRecord(json.loads(str(node)))}) for node in nodes]
