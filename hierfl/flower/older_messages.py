"""The records of Flower's older interface, and their translation for an edge's strategy."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

from hierfl.flower.compression.arrays import NUMPY_STYPE, read_shape_and_dtype

OLDER_RECORD_PREFIXES = ("fitins.", "evaluateins.", "getparametersins.", "getpropertiesins.")
"""The names of a request's records begin with one of these."""

OLDER_WEIGHT_KEY = "num_examples"
"""The metric that is the weight of a reply."""

OWN_METRIC_PREFIX = "metrics."
"""The prefix of the app's own metrics, which keeps a metric `loss` apart from the result's loss."""

NO_ARRAYS_KEY = "_empty"
"""The name of Flower's stand-in, which keeps the format of a model without arrays."""


def make_empty_model() -> ArrayRecord:
    """Return the record of `ndarrays_to_parameters([])`."""
    return ArrayRecord({NO_ARRAYS_KEY: Array("", (), NUMPY_STYPE, b"")})


def is_older_request(message: Message) -> bool:
    """Return whether a message is a request of Flower's older interface, such as `FitIns`."""
    return any(name.startswith(OLDER_RECORD_PREFIXES) for name in message.content)


def has_failed_status(content: RecordDict) -> bool:
    """Return whether a reply is a `FitRes` or an `EvaluateRes` whose status is not OK."""
    statuses = map(content.config_records.get, ("fitres.status", "evaluateres.status"))
    return any(status and status.get("code") for status in statuses)


def describe_arrays(record: ArrayRecord) -> ArrayRecord:
    """Return arrays with their shapes and dtypes, which the older interface leaves empty."""
    described = ArrayRecord()
    for name, array in record.items():
        shape, dtype = read_shape_and_dtype(array)
        described[name] = Array(dtype, shape, array.stype, array.data)
    return described


def find_result_metrics(content: RecordDict) -> ConfigRecord | None:
    """Return the `metrics` of a `FitRes` or an `EvaluateRes`; None for another reply."""
    records = content.config_records
    return records.get("fitres.metrics", records.get("evaluateres.metrics"))


def convert_from_result(result: RecordDict, weight_key: str) -> RecordDict:
    """Return a `FitRes` or an `EvaluateRes` with one MetricRecord, which has all its numbers.

    The result's original `metrics` stay beside that record.
    """
    metrics = MetricRecord()
    for record in result.metric_records.values():
        metrics.update(record)
    metrics[weight_key] = metrics.pop(OLDER_WEIGHT_KEY, 0)
    for key, value in _select_numbers(result).items():
        metrics[OWN_METRIC_PREFIX + key] = float(value)
    arrays = {name: _convert_model(record) for name, record in result.array_records.items()}
    return RecordDict({**arrays, **result.config_records, "metrics": metrics})


def convert_from_results(results: Sequence[RecordDict], weight_key: str) -> list[RecordDict]:
    """Apply `convert_from_result`, but keep only the numbers that all have, as FedAvg needs it."""
    converted = [convert_from_result(result, weight_key) for result in results]
    records = [content.metric_records["metrics"] for content in converted]
    counts = Counter(key for record in records for key in record)
    for record in records:
        for key in [key for key in record if counts[key] < len(records)]:
            del record[key]
    return converted


def convert_to_result(
    content: RecordDict, weight_key: str, replies: Sequence[RecordDict] = ()
) -> RecordDict:
    """Return an aggregate as a `FitRes` if it has arrays, else as an `EvaluateRes`.

    Args:
        content: the aggregate of `replies`.
        weight_key: the metric with the number of examples.
        replies: from `convert_from_results`. A number that only some replies have is averaged over
            these replies.
    """
    kind = "fitres" if content.array_records else "evaluateres"
    metrics: dict[str, Any] = dict(content.metric_records["metrics"])
    result = RecordDict({**content.array_records})
    result[f"{kind}.status"] = ConfigRecord({"code": 0, "message": "Success"})
    result[f"{kind}.num_examples"] = MetricRecord({OLDER_WEIGHT_KEY: metrics.pop(weight_key)})
    if "loss" in metrics:
        result[f"{kind}.loss"] = MetricRecord({"loss": metrics.pop("loss")})
    own = _average_numbers(replies, weight_key)
    for key, value in metrics.items():
        name = key.removeprefix(OWN_METRIC_PREFIX)
        if not (name in own and isinstance(value, float) and math.isclose(value, own[name])):
            own[name] = value
    result[f"{kind}.metrics"] = ConfigRecord(own)
    return result


def _convert_model(record: ArrayRecord) -> ArrayRecord:
    model = describe_arrays(record)
    model.pop(NO_ARRAYS_KEY, None)
    for array in model.values():
        if array.dtype:  # older strategies read a .npy file whatever its `tensor_type` is
            array.stype = NUMPY_STYPE
    return model


def _select_numbers(result: RecordDict) -> dict[str, float]:
    metrics = find_result_metrics(result) or ConfigRecord()
    return {key: value for key, value in metrics.items() if isinstance(value, int | float)}


def _average_numbers(replies: Sequence[RecordDict], weight_key: str) -> dict[str, Any]:
    """Return the weighted mean of each number; a number equal in all replies keeps its type."""
    found: dict[str, list[tuple[float, Any]]] = {}
    for reply in replies:
        for key, value in _select_numbers(reply).items():
            found.setdefault(key, []).append((value, reply.metric_records["metrics"][weight_key]))
    means = {}
    for key, pairs in found.items():
        if len({value for value, _ in pairs}) == 1:
            means[key] = pairs[0][0]
        elif total := sum(weight for _, weight in pairs):
            means[key] = sum(value * weight for value, weight in pairs) / total
    return means
