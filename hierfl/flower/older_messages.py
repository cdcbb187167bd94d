"""The records of Flower's older interface, and their translation for an edge's strategy."""

from __future__ import annotations

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

from hierfl.flower.compression.arrays import read_shape_and_dtype

OLDER_RECORD_PREFIXES = ("fitins.", "evaluateins.", "getparametersins.", "getpropertiesins.")
"""The names of a request's records begin with one of these."""

OLDER_WEIGHT_KEY = "num_examples"
"""The metric that is the weight of a reply."""

_OWN_METRIC_PREFIX = "metrics."  # keeps the app's metric `loss` apart from the result's loss


def is_older_request(message: Message) -> bool:
    """Return whether a message is a `FitIns` or one of its kind."""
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


def convert_from_result(result: RecordDict, weight_key: str) -> RecordDict:
    """Return a `FitRes` or an `EvaluateRes` with one MetricRecord, which has all its numbers."""
    metrics = MetricRecord()
    for record in result.metric_records.values():
        metrics.update(record)
    metrics[weight_key] = metrics.pop(OLDER_WEIGHT_KEY, 0)
    for name in ("fitres.metrics", "evaluateres.metrics"):
        for key, value in result.config_records.get(name, ConfigRecord()).items():
            if isinstance(value, int | float):
                metrics[_OWN_METRIC_PREFIX + key] = float(value)
    arrays = {name: describe_arrays(record) for name, record in result.array_records.items()}
    return RecordDict({**arrays, "metrics": metrics})


def convert_to_result(content: RecordDict, weight_key: str) -> RecordDict:
    """Undo `convert_from_result`: return a `FitRes` if there are arrays, else an `EvaluateRes`."""
    kind = "fitres" if content.array_records else "evaluateres"
    metrics = dict(content.metric_records["metrics"])
    result = RecordDict({**content.array_records})
    result[f"{kind}.status"] = ConfigRecord({"code": 0, "message": "Success"})
    result[f"{kind}.num_examples"] = MetricRecord({OLDER_WEIGHT_KEY: metrics.pop(weight_key)})
    if "loss" in metrics:
        result[f"{kind}.loss"] = MetricRecord({"loss": metrics.pop("loss")})
    result[f"{kind}.metrics"] = ConfigRecord(
        {key.removeprefix(_OWN_METRIC_PREFIX): value for key, value in metrics.items()}
    )
    return result
