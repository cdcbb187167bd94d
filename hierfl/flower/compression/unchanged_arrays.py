"""Avoids sending back arrays that a node returns unchanged, as many apps do after an evaluation."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy

from flwr.app import Array, ArrayRecord, Message, RecordDict

from hierfl.flower.compression.payloads import compute_reply_limit, count_towards_limit
from hierfl.flower.link.app_messages import is_train_message

UNCHANGED_ARRAY_STYPE = "hierfl.unchanged"
"""The `stype` of an array without data, which stands for the request's array of the same name."""


def copy_request_arrays(request: Message) -> dict[str, Array]:
    """Return the arrays of a request's model (its first ArrayRecord); empty for a train request.

    The arrays are shallow copies, because the app may modify the request's own arrays.
    """
    records = () if is_train_message(request) else request.content.array_records.values()
    return {name: copy(array) for name, array in next(iter(records), ArrayRecord()).items()}


def omit_unchanged_arrays(reply: Message, sent: Mapping[str, Array]) -> None:
    """Replace each array of a reply that equals the request's array by an empty placeholder.

    The reply gets new records: the app may keep its own, as in `context.state`.
    """
    if not (sent and reply.has_content()):
        return
    empty = Array("uint8", (0,), UNCHANGED_ARRAY_STYPE, b"")
    reply.content = RecordDict({**reply.content})
    room = compute_reply_limit(sent.values())
    for key, record in reply.content.array_records.items():
        reply.content[key] = shortened = ArrayRecord({**record})
        for name, array in record.items():
            if array == sent.get(name) and (room := room - count_towards_limit(array)) >= 0:
                shortened[name] = empty


def restore_unchanged_arrays(reply: Message, sent: Mapping[str, Array]) -> None:
    """Replace the placeholders of `omit_unchanged_arrays` in a reply by the arrays in `sent`.

    Placeholders beyond `compute_reply_limit` stay empty, so a short reply cannot fill the memory.
    """
    room = compute_reply_limit(sent.values())
    for record in reply.content.array_records.values() if reply.has_content() else ():
        for name, array in record.items():
            is_placeholder = array.stype == UNCHANGED_ARRAY_STYPE and name in sent
            if is_placeholder and (room := room - count_towards_limit(sent[name])) >= 0:
                record[name] = copy(sent[name])
