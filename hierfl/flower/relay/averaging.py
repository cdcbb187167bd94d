"""Averaging at an edge, for strategies that take only the weighted mean of the models.

Each reply keeps its weight n_k and its metrics, and gets the edge's mean m in place of its model
w_k. Since sum(n_k m) = sum(n_k w_k), the strategy's result is the same, and m is sent once.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np
from flwr.app import Array, Message, RecordDict

from hierfl.flower.compression.arrays import FLOAT_DTYPE_NAMES
from hierfl.flower.compression.flat.tensors import ArrayRecordSchema
from hierfl.flower.older_messages import OLDER_WEIGHT_KEY, has_failed_status
from hierfl.flower.wire import ONEBIT_RECORD_KEY, is_train_message

AVERAGING_STRATEGIES = frozenset(
    {"FedAvg", "FedAvgM", "FedAdagrad", "FedAdam", "FedYogi", "FaultTolerantFedAvg"}
)
"""Flower's classes, of both interfaces, whose methods use only the weighted mean of the models."""


def needs_only_mean(strategy: object) -> bool:
    """Return whether all code of a strategy that sees the models is known to average them."""
    functions = [
        getattr(strategy, name)
        for name in ("aggregate_train", "aggregate_fit", "_check_and_log_replies")
        if hasattr(strategy, name)
    ]
    owners = {getattr(one, "__qualname__", "").partition(".")[0] for one in functions}
    if aggregate_metrics := getattr(strategy, "train_metrics_aggr_fn", None):
        functions.append(aggregate_metrics)  # it gets whole replies
    packages = {str(getattr(one, "__module__", "")).partition(".")[0] for one in functions}
    return packages == {"flwr"} and owners <= AVERAGING_STRATEGIES


def describe_edge_work(averages: bool) -> str:
    """Return the line that tells the user what the edges do with the replies of a training."""
    if averages:
        return "the edges average their devices' models, and pass on each device's metrics"
    return "the edges pass on each device's reply"


def average_replies(replies: Iterable[Message], weight_key: str) -> None:
    """Replace the floating-point arrays of trained models by their weighted mean, in place.

    If the replies are compressed, differ in their arrays or lack a weight, they are left to the
    strategy. So are integers, which Flower's strategies round in different ways.
    """
    contents = [
        reply.content
        for reply in replies
        if reply.has_content() and is_train_message(reply) and not has_failed_status(reply.content)
    ]
    if any(ONEBIT_RECORD_KEY in one or len(one.array_records) != 1 for one in contents):
        return
    models = [model for content in contents for model in content.array_records.values()]
    schemas = {*map(ArrayRecordSchema.from_record, models)}
    weights = [_find_weight(content, weight_key) for content in contents]
    total = sum(weights)
    if len(models) < 2 or len(schemas) != 1 or not 0 < total < math.inf:
        return
    for name, shape, dtype in schemas.pop().items:
        if dtype not in FLOAT_DTYPE_NAMES:
            continue
        mean = np.zeros(shape)
        try:
            for model, weight in zip(models, weights, strict=True):
                mean += model[name].numpy() * np.float64(weight / total)
        except (TypeError, ValueError, EOFError):  # the app has a format of its own
            continue
        array = Array(mean.astype(dtype))
        for model in models:
            model[name] = array


def _find_weight(content: RecordDict, weight_key: str) -> float:
    """Return the weight of a reply; NaN if it has none."""
    for record in content.metric_records.values():
        weight = record.get(weight_key, record.get(OLDER_WEIGHT_KEY))
        if isinstance(weight, int | float):
            return weight
    return math.nan
