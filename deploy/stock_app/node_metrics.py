"""What the ServerApp's strategy needs of the nodes, and gets from edges.

Flower's strategies average models and metrics, and so do edges, by the same weights: the average of
the edges' averages is that of the nodes. A function for metrics of the app's own may take the
largest value or a quantile instead. Then each edge adds its nodes' metrics to its reply, without
their names, and the function gets these. Strategies that do not average models are named.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence

from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import (
    Bulyan,
    FedMedian,
    FedTrimmedAvg,
    MultiKrum,
    QFedAvg,
    Strategy,
)

from hierfl.deploy.stock_app.strategies import layers, refuse_with_edges, weight_of

KEY = "hierfl.metrics"
"""The record with which the cloud asks for the nodes' metrics, and an edge returns them.

The request says whether they are `wanted`, and which metric is the `weight` of a node's reply.
Every message of a strategy has it.
"""

SELECTING = (Bulyan, FedMedian, FedTrimmedAvg, MultiKrum, QFedAvg)
"""Strategies for which nodes' models are no average: a faulty one would be part of its edge's."""

FUNCTIONS = ("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn")
METHODS = ("aggregate_train", "aggregate_evaluate")

Aggregate = Callable[[list[RecordDict], str], MetricRecord]


class NodeMetrics:
    """Sees to it that the ServerApp's strategy gets the nodes' metrics, or says that it does not.

    Args:
        say: receives a line for each part of the app that gets the edges' averages.
        edge_rounds: the most rounds of an edge's strategy per round of the ServerApp.
        edge_strategy: the edges' strategy, if the user has chosen one.
    """

    def __init__(
        self,
        say: Callable[[str], None],
        edge_rounds: int = 1,
        edge_strategy: str | None = None,
    ) -> None:
        self._say = say
        self._edge_rounds = edge_rounds
        self._edge_strategy = edge_strategy
        self._said: set[str] = set()

    def ask(self, messages: Iterable[Message]) -> None:
        """Look at messages to edges before they are sent."""
        if any(KEY not in message.content for message in messages):
            self._warn("the ServerApp", OF_METRICS)

    def prepare(self, strategy: Strategy) -> None:
        """Adapt a strategy to edges, before it selects some.

        Raises:
            ConfigError: it would promise a privacy that it does not give.
        """
        refuse_with_edges(layers(strategy), self._edge_rounds, self._edge_strategy)
        for layer in layers(strategy):
            kind = type(layer).__name__
            if isinstance(layer, SELECTING) and not self._edge_strategy:
                self._warn(kind, OF_MODELS)
            for name in METHODS:
                if not is_flowers(getattr(type(layer), name)):
                    self._warn(f"{kind}.{name}", OF_METRICS)
            for name in FUNCTIONS:
                function = getattr(layer, name, None)
                if function is not None and not is_flowers(function):
                    setattr(layer, name, _OfNodes(function))

    def mark(self, strategy: Strategy, messages: Sequence[Message]) -> None:
        """Say in messages what the strategy needs of the nodes' replies."""
        is_own = any(
            isinstance(getattr(layer, name, None), _OfNodes)
            for layer in layers(strategy) for name in FUNCTIONS
        )  # fmt: skip
        for content in {id(each.content): each.content for each in messages}.values():
            content[KEY] = ConfigRecord({"wanted": is_own, "weight": weight_of(strategy)})

    def _warn(self, part: str, what: str) -> None:
        if part not in self._said:
            self._said.add(part)
            self._say(f"warning: {part} gets one reply from each edge, {what}")


OF_METRICS = "in which every metric is the average of its nodes'"
OF_MODELS = (
    "whose model is the average of its nodes': to replace that, too, name a strategy with "
    "--edge-strategy, or app.edge_strategy in a topology"
)


def asked_weight(asked: RecordDict) -> str | None:
    """Return the name of the weight of replies in a message of the cloud, if it has one."""
    name = asked.config_records.get(KEY, ConfigRecord()).get("weight")
    return name if isinstance(name, str) else None


class _OfNodes:
    """A function for metrics that is given those of the nodes instead of the edges'."""

    def __init__(self, function: Aggregate) -> None:
        self._function = function

    def __call__(self, contents: list[RecordDict], weighted_by: str) -> MetricRecord:
        return self._function([node for one in contents for node in _nodes(one)], weighted_by)


def is_flowers(function: object) -> bool:
    """Return whether a function or method is Flower's or hierfl's own, and not the app's."""
    return str(getattr(function, "__module__", "")).partition(".")[0] in ("flwr", "hierfl")


def answer(asked: RecordDict, strategy: Strategy, replies: Iterable[Message]) -> RecordDict:
    """Return the record that an edge adds to its reply, if the cloud has asked for it.

    Where the edge's strategy has functions for metrics of its own, the cloud gets their results.

    Args:
        asked: the cloud's message.
        strategy: the edge's strategy.
        replies: the replies of the edge's children, without errors.
    """
    functions = [getattr(one, name, None) for one in layers(strategy) for name in FUNCTIONS]
    is_wanted = asked.config_records.get(KEY, ConfigRecord()).get("wanted")
    if not is_wanted or not all(one is None or is_flowers(one) for one in functions):
        return RecordDict()
    nodes = [
        json.dumps(dict(metrics))
        for reply in replies
        for one in _nodes(reply.content)
        for metrics in one.metric_records.values()
    ]
    return RecordDict({KEY: ConfigRecord({"nodes": nodes})})


def _nodes(content: RecordDict) -> list[RecordDict]:
    """Return the nodes' metrics in an edge's reply; a node's own reply is returned as it is."""
    nodes = content.config_records.get(KEY, ConfigRecord()).get("nodes")
    if not isinstance(nodes, list):
        return [content]
    name = next(iter(content.metric_records))
    return [RecordDict({name: MetricRecord(json.loads(str(node)))}) for node in nodes]
