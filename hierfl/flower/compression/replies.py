"""Decodes the arrays of a reply at the server."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from typing import NamedTuple

import numpy as np
from flwr.app import Array

from hierfl.errors import PayloadError
from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import Floats, narrow_floats, read_floats
from hierfl.flower.compression.payloads import Form
from hierfl.flower.compression.uplink import NO_BASE, RoundedUpdate
from hierfl.flower.compression.versions import SentArray


class DecodedArray(NamedTuple):
    """An array of a reply.

    Attributes:
        array: the array as the strategy gets it.
        base: the request's array from which it was coded, if any.
        error: the root mean square of its rounding error.
    """

    array: Array
    base: SentArray | None = None
    error: float = 0.0


def decode_arrays(arrays: Mapping[str, Array], sent: Sequence[SentArray]) -> list[DecodedArray]:
    """Return the arrays of the reply to a request with the arrays `sent`.

    Raises:
        PayloadError: if they are malformed, or expand beyond `compute_reply_limit`.
    """
    returned = {place: _find_returned(array, sent) for place, array in arrays.items()}
    payloads.check_coordinate_limit(
        arrays.values(),
        payloads.compute_reply_limit(sent_array.original for sent_array in sent),
        [sent_array.original for sent_array in returned.values() if sent_array is not None],
    )
    return [
        DecodedArray(copy(sent_array.original), sent_array)
        if sent_array
        else _decode_array(arrays[place], sent)
        for place, sent_array in returned.items()
    ]


def _find_returned(array: Array, sent: Sequence[SentArray]) -> SentArray | None:
    if array.stype != payloads.COMPRESSED_STYPE:
        return None
    form, reader = payloads.open_payload(array)
    return _get_sent_array(sent, *reader.read_fields("<i")) if form == Form.RETURNED else None


def _decode_array(array: Array, sent: Sequence[SentArray]) -> DecodedArray:
    if array.stype != payloads.COMPRESSED_STYPE:
        return DecodedArray(array)
    form, reader = payloads.open_payload(array)
    if form == Form.DEFLATED:
        return DecodedArray(payloads.inflate_array(array, reader))
    if form == Form.BYTES:
        return DecodedArray(payloads.inflate_bytes(array, reader))
    if form != Form.UPDATE:
        raise PayloadError(f"an array has the unknown form {form}")
    update = RoundedUpdate.read(reader, tuple(array.shape))
    values = update.restore_difference(np.promote_types(array.dtype, np.float32))
    base = None if update.kind.base == NO_BASE else _get_sent_array(sent, update.kind.base)
    with np.errstate(over="ignore", invalid="ignore"):
        if base is not None:
            values = _add_base(values, update, base)
        np.clip(values, update.least, update.greatest, out=values)
    if update.zeroed is not None:
        values[update.zeroed] = 0
    return DecodedArray(Array(narrow_floats(values, array.dtype)), base, update.error)


def _add_base(difference: Floats, update: RoundedUpdate, base: SentArray) -> Floats:
    start = read_floats(base.original)
    if start is None or start.shape != difference.shape:
        raise PayloadError("an update does not fit its base")
    values: Floats = np.add(start, difference, dtype=difference.dtype, order="C")
    if update.kind.is_non_negative and values.min() <= 0:
        # The node has kept its values positive relative to the array that it holds.
        held = np.add(base.restore(), difference, dtype=values.dtype)  # type: ignore[arg-type]
        return np.where(values > 0, values, held)
    return values


def _get_sent_array(sent: Sequence[SentArray], position: int) -> SentArray:
    if not 0 <= position < len(sent):
        raise PayloadError("an array refers to one that was not sent")
    return sent[position]
