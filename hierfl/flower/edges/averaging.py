"""Averaging at an edge, for strategies that take only the weighted mean of the models.

Each reply keeps its weight n_k and its metrics, and gets the edge's mean m in place of its model
w_k. Since sum(n_k m) = sum(n_k w_k), the strategy's result is the same, and m is sent once.
Of compressed models, the edge averages the updates, for which it needs no copy of the model.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence

import numpy as np
from flwr.app import Array, ArrayRecord, Message, RecordDict

from hierfl.errors import PayloadError
from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import Floats, list_arrays, read_floats, read_shape_and_dtype
from hierfl.flower.compression.payloads import Form
from hierfl.flower.compression.uplink import RoundedUpdate, average_updates
from hierfl.flower.link.app_messages import is_train_message
from hierfl.flower.older_messages import OLDER_WEIGHT_KEY, has_failed_status
from hierfl.flower.wire import ONEBIT_RECORD_KEY


def describe_edge_work(averages: bool) -> str:
    """Return the line that tells the user what the edges do with the replies of a training."""
    if averages:
        return "the edges average their devices' models, and pass on each device's metrics"
    return "the edges pass on each device's reply"


class ReplyAverager:
    """Averages an edge's replies, and adds the rounding error of a mean to the next mean."""

    def __init__(self) -> None:
        self._errors: dict[Hashable, Floats] = {}
        self._session: object = None

    def average(
        self, requests: Sequence[Message], replies: Sequence[Message], weight_key: str
    ) -> None:
        """Replace the floating-point arrays of trained models by their weighted mean, in place.

        If the replies differ in their arrays or lack a weight, they are left to the strategy.
        Arrays of integers, which Flower's strategies round in different ways, and replies in the
        flat format are not averaged either.
        """
        contents = _select_trained_contents(replies)
        if len(contents) < 2 or any(len(content.array_records) != 1 for content in contents):
            return
        models = [model for content in contents for model in content.array_records.values()]
        has_one_schema = _have_same_schema(models)
        weights = [_find_weight(content, weight_key) for content in contents]
        if not has_one_schema or not 0 < sum(weights) < math.inf:
            return
        if _exceed_reply_limit(models, requests):
            return  # the server names the node
        earlier_errors = self._take_earlier_errors(requests[0])
        for name in list(models[0]):
            self._average_array(name, models, weights, earlier_errors)

    def _take_earlier_errors(self, request: Message) -> dict[Hashable, Floats]:
        """Remove and return the last means' rounding errors; {} if a new session has begun."""
        record = request.content.config_records.get(ONEBIT_RECORD_KEY)
        session = None if record is None else record.get("session")
        earlier_errors = self._errors if session == self._session else {}
        self._errors = {}
        self._session = session
        return earlier_errors

    def _average_array(
        self,
        name: str,
        models: Sequence[ArrayRecord],
        weights: Sequence[float],
        earlier_errors: Mapping[Hashable, Floats],
    ) -> None:
        """Replace the named array of each model by the mean of the arrays of the same kind."""
        # The means of any groups, each with its replies' weights, add up to the same sum.
        groups = defaultdict(list)
        for model, weight in zip(models, weights, strict=True):
            if (kind := _find_kind(model[name])) is not None:
                groups[name, kind].append((model, weight))
        for key, members in groups.items():
            arrays = [(model[name], weight) for model, weight in members]
            if (mean := self._average_group(key, arrays, earlier_errors.get(key))) is not None:
                for model, _ in members:
                    model[name] = mean

    def _average_group(
        self, key: Hashable, arrays: Sequence[tuple[Array, float]], error: Floats | None
    ) -> Array | None:
        """Return the mean of arrays of one kind; None if they are better sent as they are."""
        total = sum(weight for _, weight in arrays)
        if len(arrays) < 2 or not total > 0:
            return None
        first = arrays[0][0]
        shares = [(array, weight / total) for array, weight in arrays]
        try:
            if _find_kind(first) == _EXACT:
                mean = _average_exact_arrays(shares)
            else:
                dtype = np.promote_types(first.dtype, np.float32)
                updates = ((_read_update(array), share) for array, share in shares)
                if (rounded := average_updates(updates, dtype, error)) is None:
                    return None
                update, error = rounded
                mean = payloads.wrap_payload(first, Form.UPDATE, update.to_bytes())
        except PayloadError:
            return None
        is_compressed = any(array.stype == payloads.COMPRESSED_STYPE for array, _ in arrays)
        if is_compressed and len(mean.data) > sum(map(len, {array.data for array, _ in arrays})):
            return None
        if error is not None:
            self._errors[key] = error
        return mean


def _select_trained_contents(replies: Sequence[Message]) -> list[RecordDict]:
    """Return the contents of the successful replies to train messages, except the flat format."""
    return [
        reply.content
        for reply in replies
        if reply.has_content()
        and is_train_message(reply)
        and not (has_failed_status(reply.content) or payloads.is_flat(reply.content))
    ]


def _have_same_schema(models: Sequence[ArrayRecord]) -> bool:
    """Return whether the models agree in the names, order, shapes and dtypes of their arrays."""
    schemas = {
        tuple((name, read_shape_and_dtype(array)) for name, array in model.items())
        for model in models
    }
    return len(schemas) == 1


def _exceed_reply_limit(models: Sequence[ArrayRecord], requests: Sequence[Message]) -> bool:
    """Return whether any model would decode to more coordinates than the largest request allows."""
    limit = max(
        payloads.compute_reply_limit(list_arrays(content).values())
        for content in {id(request.content): request.content for request in requests}.values()
    )
    try:
        for model in models:
            payloads.check_coordinate_limit(model.values(), limit)
    except PayloadError:
        return True
    return False


_EXACT = "exact"


def _find_kind(array: Array) -> Hashable | None:
    """Return a key for the arrays with which an array can be averaged; None if there are none."""
    if array.stype != payloads.COMPRESSED_STYPE:
        return None if read_floats(array) is None else _EXACT
    try:
        form, reader = payloads.open_payload(array)
        if form == Form.UPDATE:
            return RoundedUpdate.read_kind(reader)
    except PayloadError:
        return None
    return _EXACT if form == Form.DEFLATED else None


def _read_update(array: Array) -> RoundedUpdate:
    return RoundedUpdate.read(payloads.open_payload(array)[1], tuple(array.shape))


def _average_exact_arrays(shares: Sequence[tuple[Array, float]]) -> Array:
    shape, dtype = read_shape_and_dtype(shares[0][0])
    mean = np.zeros(shape)
    for array, share in shares:
        is_deflated = array.stype == payloads.COMPRESSED_STYPE
        plain = (
            payloads.inflate_array(array, payloads.open_payload(array)[1]) if is_deflated else array
        )
        with np.errstate(invalid="ignore"):  # infinities of both signs
            mean += plain.numpy() * np.float64(share)
    return Array(mean.astype(dtype))


def _find_weight(content: RecordDict, weight_key: str) -> float:
    """Return the weight of a reply; NaN if it has none."""
    for record in content.metric_records.values():
        weight = record.get(weight_key, record.get(OLDER_WEIGHT_KEY))
        if isinstance(weight, int | float):
            return weight
    return math.nan
