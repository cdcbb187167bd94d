"""Finds the replies of devices that Flower's FedAvg cannot aggregate."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Message, RecordDict
from numpy.typing import NDArray

from hierfl.errors import PayloadError, sanitize_peer_message
from hierfl.flower.compression.arrays import NUMPY_STYPE


def find_invalid_replies(
    replies: Sequence[Message], sent: ArrayRecord | None, weight: str, is_older: bool = False
) -> dict[int, str]:
    """Return node id -> problem, for the replies that FedAvg cannot aggregate.

    FedAvg would reject all replies of a round if one reply differed from the others.

    Args:
        replies: the replies of one round, without errors.
        sent: the arrays that were sent to the nodes; None: only metrics were requested.
        weight: the name of the metric by which replies are weighted.
        is_older: whether the nodes have Flower's older interface, where the model that was sent is
            often a dummy. All nodes may then return other arrays, or new infinities and NaNs.
    """
    contents = {reply.metadata.src_node_id: reply.content for reply in replies}
    expected = sent
    if is_older and sent is not None:
        expected = _choose_expected_arrays([*contents.values()], sent)
    found = {}
    suspects = {}
    for node, content in contents.items():
        if flaw := _find_reply_problem(content, expected, weight):
            found[node] = flaw
        elif sent is not None:
            try:
                suspects[node] = _find_suspect_arrays(content, sent)
            except PayloadError as error:
                found[node] = error.message
    counts = Counter(flaw for flaws in suspects.values() for flaw in flaws)
    for node, flaws in suspects.items():
        if own := [flaw for flaw in flaws if not is_older or counts[flaw] < len(suspects)]:
            found[node] = own[0]
    keys_by_node = {
        node: _collect_metric_keys(content)
        for node, content in contents.items()
        if node not in found
    }
    if keys_by_node:
        # Nothing says which metrics are right, so the most common set of names counts.
        usual, _ = Counter(keys_by_node.values()).most_common(1)[0]
        for node, keys in keys_by_node.items():
            if keys != usual:
                found[node] = (
                    f"it returned {_format_metric_keys(keys)}, "
                    f"but most nodes returned {_format_metric_keys(usual)}"
                )
    return found


def find_damaged_replies(replies: Sequence[Message], sent: ArrayRecord) -> dict[int, str]:
    """Return node id -> problem, for replies in which a NumPy array of the model has no numbers.

    If all replies have such an array, the result is empty: the arrays then have a format for the
    user's own strategy.
    """
    found = {}
    for reply in replies:
        try:
            for model in reply.content.array_records.values():
                for key, array in model.items():
                    if key in sent and array.stype == NUMPY_STYPE:
                        _read_numbers(key, array)
        except PayloadError as error:
            found[reply.metadata.src_node_id] = error.message
    return found if len(found) < len(replies) else {}


def _choose_expected_arrays(contents: Sequence[RecordDict], sent: ArrayRecord) -> ArrayRecord:
    """Return `sent` if a reply has its names and shapes, else arrays with the most common ones."""
    models = [model for content in contents for model in content.array_records.values()]
    # Empty and unreadable models must not outvote a trained one.
    models = [model for model in models if model and all(a.dtype for a in model.values())] or models
    layouts = [
        tuple((key, *array.shape) for key, array in model.items()) for model in (sent, *models)
    ]
    if not models or layouts[0] in layouts[1:]:
        return sent
    return models[layouts[1:].index(Counter(layouts[1:]).most_common(1)[0][0])]


def _find_reply_problem(content: RecordDict, sent: ArrayRecord | None, name: str) -> str | None:
    """Return the problem of a single reply, or None."""
    if sent is not None:
        if len(content.array_records) != 1:
            return f"it returned {len(content.array_records)} ArrayRecords, where 1 is needed"
        (returned,) = content.array_records.values()
        if flaw := _compare_arrays(returned, sent):
            return flaw
    if len(content.metric_records) != 1:
        return f"it returned {len(content.metric_records)} MetricRecords, where 1 is needed"
    (metrics,) = content.metric_records.values()
    weight = metrics.get(name)
    if not isinstance(weight, int | float) or not 0 <= weight < float("inf"):
        found = "has no" if weight is None else f"has {weight!r} as"
        return f"its MetricRecord {found} {name!r}, the number of examples"
    return None


def _compare_arrays(returned: ArrayRecord, sent: ArrayRecord) -> str | None:
    """Return how the returned arrays differ in names or shapes from the sent ones, or None."""
    for key in sent:
        if key not in returned:
            return f"it returned no array {key!r}, which the model has"
        sent_shape = tuple(sent[key].shape)
        returned_shape = tuple(returned[key].shape)
        if sent_shape != returned_shape:
            return (
                f"it returned {key!r} with the shape {returned_shape}, "
                f"where the model has {sent_shape}"
            )
    extra_keys = [key for key in returned if key not in sent]
    if extra_keys:
        return f"it returned an array {extra_keys[0]!r}, which the model does not have"
    return None


def _read_numbers(key: str, array: Array) -> NDArray[Any]:
    """Return the values of a reply's array; raise PayloadError unless they are numbers."""
    try:
        values = array.numpy()
        if values.shape != tuple(array.shape):
            raise ValueError(f"its data have the shape {values.shape}")
    except Exception as error:  # NumPy's parsers raise many kinds
        reason = sanitize_peer_message(str(error))
        raise PayloadError(f"it returned a damaged {key!r} ({reason})") from None
    if values.dtype.kind not in "biufc":
        raise PayloadError(f"it returned {key!r} as {values.dtype.name}, which cannot be averaged")
    return values


def _find_suspect_arrays(content: RecordDict, sent: ArrayRecord) -> list[str]:
    """Return a problem for each array with complex or non-finite values that were not sent.

    Raises:
        PayloadError: if an array cannot be averaged.
    """
    (returned,) = content.array_records.values()
    flaws = []
    for key, array in returned.items():
        values = _read_numbers(key, array)
        if values.dtype.kind == "c" and key in sent and "complex" not in sent[key].dtype:
            flaws.append(f"it returned {key!r} with complex values, where the model has none")
        if not np.isfinite(values).all() and not _has_same_non_finite(sent, key, values):
            flaws.append(f"it returned {key!r} with values that are not finite")
    return flaws


def _has_same_non_finite(sent: ArrayRecord, key: str, values: NDArray[Any]) -> bool:
    """Return whether the sent array has each infinity and NaN of `values`, as a mask does."""
    try:
        before = _read_numbers(key, sent[key])
    except (KeyError, PayloadError):
        return False
    at = ~np.isfinite(values)
    return before.shape == values.shape and np.array_equal(before[at], values[at], equal_nan=True)


MetricKeys = frozenset[tuple[str, str, int]]
"""(record name, metric name, length of the list or 0 for a number) of each metric."""


def _collect_metric_keys(content: RecordDict) -> MetricKeys:
    return frozenset(
        (name, key, len(value) if isinstance(value, list) else 0)
        for name, record in content.metric_records.items()
        for key, value in record.items()
    )


def _format_metric_keys(keys: MetricKeys) -> str:
    listed = sorted(f"{name}/{key}{f'[{length}]' if length else ''}" for name, key, length in keys)
    return f"the metrics {', '.join(listed)}"
