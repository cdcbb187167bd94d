"""The node's end: it decodes the arrays of a request, and encodes those of the reply."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from copy import copy
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from hierfl.errors import PayloadError
from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import (
    Floats,
    compute_rms,
    is_nearly_equal,
    list_arrays,
    read_floats,
    read_shape_and_dtype,
    take_sample,
)
from hierfl.flower.compression.downlink import RoundedArray
from hierfl.flower.compression.payloads import VERSION_BYTES, Form
from hierfl.flower.compression.steps import has_only_whole_numbers, is_small
from hierfl.flower.compression.uplink import NO_BASE, round_update
from hierfl.flower.wire import ONEBIT_RECORD_KEY

_HELD_KEY = f"{ONEBIT_RECORD_KEY}.held"
_VERSIONS_KEY = f"{ONEBIT_RECORD_KEY}.versions"
_ERRORS_KEY = f"{ONEBIT_RECORD_KEY}.errors"
_SESSION_KEY = f"{ONEBIT_RECORD_KEY}.session"


class NodeEnd:
    """Decodes one request of a `ServerEnd`, and encodes the reply to it.

    Args:
        state: what the node keeps between messages: the arrays that it has received, and the
            rounding errors of its last reply. It is changed in place, and may be lost at any time.
    """

    def __init__(self, state: RecordDict) -> None:
        self._state = state
        self._received: dict[str, Array] = {}

    def decode_request(self, content: RecordDict) -> RecordDict:
        """Return a compressed request as the strategy has made it, with rounded arrays.

        Raises:
            PayloadError: if it is malformed, or builds on arrays that this node lacks.
        """
        arrays = list_arrays(content)
        payloads.check_coordinate_limit(arrays.values(), payloads.MAX_REQUEST_COORDINATES)
        held = self._state.array_records.get(_HELD_KEY, ArrayRecord())
        held_versions: Any = self._state.config_records.get(_VERSIONS_KEY, ConfigRecord())
        versions: dict[str, Any] = {}
        for place, array in arrays.items():
            self._received[place], versions[place] = _decode_array(
                array, held.get(place), held_versions.get(place)
            )
        self._state[_HELD_KEY] = ArrayRecord(payloads.merge_held(held, self._received))
        self._state[_VERSIONS_KEY] = ConfigRecord(payloads.merge_held(held_versions, versions))
        session = ConfigRecord({"id": str(content[ONEBIT_RECORD_KEY].get("session"))})
        if self._state.get(_SESSION_KEY) != session:  # the errors are those of another training
            self._state.pop(_ERRORS_KEY, None)
            self._state[_SESSION_KEY] = session
        decoded = payloads.replace_arrays(content, map(copy, self._received.values()))
        del decoded[ONEBIT_RECORD_KEY]
        return decoded

    def encode_reply(self, content: RecordDict, *, may_round: bool) -> RecordDict:
        """Return the compressed copy of the reply to the decoded request.

        Args:
            content: the app's reply.
            may_round: False leaves out unchanged arrays only, as for the results of an evaluation.
        """
        received = self._received
        positions = {place: position for position, place in enumerate(received)}
        bases = {place: read_floats(array) for place, array in received.items()}
        earlier_errors = self._state.array_records.get(_ERRORS_KEY, ArrayRecord())
        errors = ArrayRecord()
        room = payloads.compute_reply_limit(received.values()) if may_round else 0
        encoded = []
        for place, array in list_arrays(content).items():
            values = read_floats(array)
            if values is None or is_small(values):
                source = next((at for at, one in received.items() if one.data == array.data), "")
            else:
                source = _find_nearest(values, bases, place)
            if array.data and source in received and _is_unchanged(array, received[source]):
                position = struct.pack("<i", positions[source])
                encoded.append(payloads.wrap_payload(array, Form.RETURNED, position))
                continue
            if values is None or is_small(values) or values.size > room:
                encoded.append(array)
                continue
            room -= values.size
            if has_only_whole_numbers(values):
                encoded.append(payloads.deflate_array(array))
                continue
            error = read_floats(earlier_errors[place]) if place in earlier_errors else None
            rounded = round_update(values, bases.get(source), positions.get(source, NO_BASE), error)
            if rounded is None:
                encoded.append(array)
                continue
            encoded.append(payloads.wrap_payload(array, Form.UPDATE, rounded[0].to_bytes()))
            errors[place] = Array(rounded[1])
        if errors:
            self._state[_ERRORS_KEY] = ArrayRecord(payloads.merge_held(earlier_errors, errors))
        reply = payloads.replace_arrays(content, encoded)
        reply[ONEBIT_RECORD_KEY] = payloads.make_reply_record()
        return reply


def _decode_array(
    array: Array, held: Array | None, held_version: bytes | None
) -> tuple[Array, bytes]:
    """Return an array of a request, and its version."""
    if array.stype != payloads.COMPRESSED_STYPE:
        return copy(array), payloads.hash_array(array)
    form, reader = payloads.open_payload(array)
    if form == Form.DEFLATED:
        inflated = payloads.inflate_array(array, reader)
        return inflated, payloads.hash_array(inflated)
    shape = tuple(array.shape)
    earlier = None
    if form in (Form.HELD, Form.LEVEL_CHANGES):
        (version,) = reader.read_fields(f"{VERSION_BYTES}s")
        if held is None or version != held_version:
            raise PayloadError("it lacks an earlier version")
        if form == Form.HELD:
            return held, version
        if (earlier := read_floats(held)) is None or earlier.shape != shape:
            raise PayloadError("its earlier version has another shape")
    elif form != Form.LEVELS:
        raise PayloadError(f"an array has the unknown form {form}")
    (version,) = reader.read_fields(f"{VERSION_BYTES}s")
    return Array(RoundedArray.read(reader, shape, array.dtype, earlier).restore()), version


def _is_unchanged(array: Array, received: Array) -> bool:
    described = [(one.stype, read_shape_and_dtype(one)) for one in (array, received)]
    if described[0] != described[1]:
        return False
    if array.data == received.data:
        return True
    values = read_floats(array)
    base = read_floats(received)
    if values is None or base is None or is_small(values) or values.dtype == np.float16:
        return False
    # An edge's mean of equal arrays has the errors of a floating-point sum.
    is_near = is_nearly_equal(values, base, 4 * float(np.finfo(values.dtype).eps))
    return is_near and bool(np.isfinite(values).all()) and not has_only_whole_numbers(values)


def _find_nearest(values: Floats, bases: Mapping[str, Floats | None], place: str) -> str:
    """Return the place of the received array from which values have come; "" if none fits.

    That is their own place if its array is near. A reply with fewer arrays shifts the places.
    """
    sample = take_sample(values, 256).astype(np.float64)
    distances = {}
    for other in (place, *bases):
        base = bases.get(other)
        if base is None or base.shape != values.shape:
            continue
        with np.errstate(all="ignore"):
            distance = compute_rms(sample - take_sample(base, 256))
        if other == place and distance <= compute_rms(sample) / 2:
            return place
        # Another place must be clearly near: an unrelated array can be nearer than zero by chance.
        if other == place or distance < compute_rms(sample) / 2:
            distances[other] = distance if np.isfinite(distance) else np.inf
    return min(distances, key=distances.__getitem__, default="")
