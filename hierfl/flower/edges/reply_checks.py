"""Finds the replies of devices that Flower's FedAvg cannot aggregate."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

import numpy as np
from flwr.app import ArrayRecord, Message, RecordDict

from hierfl.errors import sanitize_peer_message


def find_invalid_replies(
    replies: Sequence[Message], sent: ArrayRecord | None, weight: str
) -> dict[int, str]:
    """Return node id -> problem, for the replies that FedAvg cannot aggregate.

    FedAvg would reject all replies of a round if one reply differed from the others.

    Args:
        replies: the replies of one round, without errors.
        sent: the arrays that were sent to the nodes; None: only metrics were requested.
        weight: the name of the metric by which replies are weighted.
    """
    found = {}
    keys_by_node = {}
    for reply in replies:
        node = reply.metadata.src_node_id
        if flaw := _find_reply_problem(reply.content, sent, weight):
            found[node] = flaw
        else:
            keys_by_node[node] = _collect_metric_keys(reply.content)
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


def choose_expected_arrays(contents: Sequence[RecordDict], sent: ArrayRecord) -> ArrayRecord:
    """Return `sent` if a reply has its names and shapes, else arrays with the most common ones.

    Clients of Flower's older interface often get an empty or a dummy model first.
    """
    models = [model for content in contents for model in content.array_records.values()]
    layouts = [tuple((key, *array.shape) for key, array in one.items()) for one in (sent, *models)]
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
        try:
            values = returned[key].numpy()
        except (ValueError, TypeError, EOFError) as error:
            return f"it returned a damaged {key!r} ({sanitize_peer_message(str(error))})"
        # One NaN or infinity makes the sum non-finite, and the sum needs no temporary array.
        if not math.isfinite(float(values.sum(dtype=np.float64))):
            return f"it returned {key!r} with values that are not finite"
    extra_keys = [key for key in returned if key not in sent]
    if extra_keys:
        return f"it returned an array {extra_keys[0]!r}, which the model does not have"
    return None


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
