"""The node's end of the compression: decodes a request's arrays, and encodes the reply's arrays."""

from __future__ import annotations

import struct
import zlib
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
from hierfl.flower.compression.bounded_steps import round_bounded_update
from hierfl.flower.compression.downlink import RoundedArray, ValueRange
from hierfl.flower.compression.entropy import PayloadReader
from hierfl.flower.compression.exemptions import find_exempt_places
from hierfl.flower.compression.payloads import VERSION_BYTES, Form
from hierfl.flower.compression.steps import has_only_whole_numbers, is_small
from hierfl.flower.compression.uplink import NO_BASE, round_update
from hierfl.flower.wire import ONEBIT_RECORD_KEY

_HELD_KEY = f"{ONEBIT_RECORD_KEY}.held"
_VERSIONS_KEY = f"{ONEBIT_RECORD_KEY}.versions"
_ERRORS_KEY = f"{ONEBIT_RECORD_KEY}.errors"
_CHECKSUMS_KEY = f"{ONEBIT_RECORD_KEY}.checksums"
_SESSION_KEY = f"{ONEBIT_RECORD_KEY}.session"


class NodeEnd:
    """Decodes one request of a `ServerEnd`, and encodes the reply to it.

    Args:
        state: what the node keeps between messages: the arrays that it has received, and the
            rounding errors of its last reply. The state is changed in place, and may be lost at any
            time.
    """

    def __init__(self, state: RecordDict) -> None:
        self._state = state
        self._received: dict[str, Array] = {}
        self._step_limits: dict[int, float] = {}
        self._exact_arrays: list[str] = []
        self._round_update = round_update
        self._errors = ArrayRecord()
        self._checksums = ConfigRecord()

    def decode_request(self, content: RecordDict) -> RecordDict:
        """Return a compressed request as the strategy has made it, with rounded arrays.

        Raises:
            PayloadError: if it is malformed, or builds on arrays that this node lacks.
        """
        arrays = list_arrays(content)
        payloads.check_coordinate_limit(arrays.values(), payloads.MAX_REQUEST_COORDINATES)
        held = self._state.array_records.get(_HELD_KEY, ArrayRecord())
        held_versions: Any = self._state.config_records.get(_VERSIONS_KEY, ConfigRecord())
        self._step_limits = payloads.read_step_limits(content)
        self._exact_arrays = payloads.read_exact_arrays(content)
        is_bounded = payloads.has_flag(content, payloads.BOUNDED_KEY)
        self._round_update = round_bounded_update if is_bounded else round_update
        versions: dict[str, Any] = {}
        now_held = {}
        for place, array in arrays.items():
            now_held[place], versions[place] = _decode_array(
                array, held.get(place), held_versions.get(place)
            )
            self._received[place] = _impose_range(now_held[place], versions[place])
        self._state[_HELD_KEY] = ArrayRecord(payloads.merge_held(held, now_held))
        self._state[_VERSIONS_KEY] = ConfigRecord(payloads.merge_held(held_versions, versions))
        session = ConfigRecord({"id": str(content[ONEBIT_RECORD_KEY].get("session"))})
        if self._state.get(_SESSION_KEY) != session:  # the errors come from another training
            self._state.pop(_ERRORS_KEY, None)
            self._state.pop(_CHECKSUMS_KEY, None)
            self._state[_SESSION_KEY] = session
        decoded = payloads.replace_arrays(content, map(copy, self._received.values()))
        del decoded[ONEBIT_RECORD_KEY]
        return decoded

    def encode_reply(self, content: RecordDict, *, may_round: bool) -> RecordDict:
        """Return the compressed copy of the reply to the decoded request.

        Args:
            content: the app's reply.
            may_round: False keeps all arrays exact, as for the results of an evaluation.
        """
        received = self._received
        positions = {place: position for position, place in enumerate(received)}
        bases = {place: read_floats(array) for place, array in received.items()}
        shapes = {base.shape for base in bases.values() if base is not None}
        exempt = find_exempt_places(content, self._exact_arrays)
        room = payloads.compute_reply_limit(received.values())
        encoded = []
        for place, array in list_arrays(content).items():
            values = read_floats(array)
            if values is None or is_small(values) or place in exempt:
                source = next(
                    (at for at, candidate in received.items() if candidate.data == array.data), ""
                )
            else:
                source = _find_nearest(values, bases, place)
            if (size := payloads.count_towards_limit(array)) > room:
                result = array
            elif array.data and source in received and _is_unchanged(array, received[source]):
                position = struct.pack("<i", positions[source])
                result = payloads.wrap_payload(array, Form.RETURNED, position)
            elif values is None:
                result = payloads.deflate_bytes(array)
            elif is_small(values) or not may_round:
                result = array
            elif place in exempt or values.shape not in shapes or has_only_whole_numbers(values):
                result = payloads.deflate_array(array)
            else:
                base = bases.get(source)
                result = self._round(place, array, values, base, positions.get(source, NO_BASE))
            room -= 0 if result is array else size
            encoded.append(result)
        self._save_record(_ERRORS_KEY, self._errors)
        self._save_record(_CHECKSUMS_KEY, self._checksums)
        reply = payloads.replace_arrays(content, encoded)
        reply[ONEBIT_RECORD_KEY] = payloads.make_reply_record()
        return reply

    def _round(
        self, place: str, array: Array, values: Floats, base: Floats | None, position: int
    ) -> Array:
        """Return an array of the reply as a rounded update, or else compressed without loss.

        The array stays exact if it is new, if it is the same as in the last reply, or if it cannot
        be rounded.
        """
        self._checksums[place] = checksum = zlib.crc32(array.data)
        earlier = self._state.config_records.get(_CHECKSUMS_KEY, ConfigRecord()).get(place)
        # Values that the app has left alone would bring the request's rounding into the model.
        if checksum == earlier and (base is None or not _shares_values(values, base)):
            return payloads.deflate_array(array)
        errors = self._state.array_records.get(_ERRORS_KEY, ArrayRecord())
        error = read_floats(errors[place]) if place in errors else None
        limit = self._step_limits.get(payloads.hash_place(place, values.shape))
        if (rounded := self._round_update(values, base, position, error, limit)) is None:
            return payloads.deflate_array(array)
        self._errors[place] = Array(rounded[1])
        return payloads.wrap_payload(array, Form.UPDATE, rounded[0].to_bytes())

    def _save_record(self, key: str, record: Any) -> None:
        if record:
            earlier: Any = self._state.get(key, {})
            self._state[key] = type(record)(payloads.merge_held(earlier, record))


def _shares_values(values: Floats, base: Floats) -> bool:
    """Return whether more than a hundredth of the values equal `base` and are not zero."""
    return 100 * int(np.count_nonzero((values == base) & (values != 0))) > values.size


def _impose_range(held: Array, version: bytes) -> Array:
    """Return an array as the app gets it, from the results of `_decode_array`."""
    if (values := read_floats(held)) is None:
        return held
    value_range = ValueRange.read(PayloadReader(version[VERSION_BYTES:]), values.size)
    return held if value_range is None else Array(value_range.impose(values))


def _decode_array(
    array: Array, held: Array | None, held_version: bytes | None
) -> tuple[Array, bytes]:
    """Return an array of a request, and its version followed by its `ValueRange`, if any."""
    if array.stype != payloads.COMPRESSED_STYPE:
        return copy(array), payloads.hash_array(array)
    form, reader = payloads.open_payload(array)
    if form in (Form.DEFLATED, Form.BYTES):
        inflate = payloads.inflate_bytes if form == Form.BYTES else payloads.inflate_array
        inflated = inflate(array, reader)
        return inflated, payloads.hash_array(inflated)
    shape = tuple(array.shape)
    earlier = None
    if form in (Form.HELD, Form.LEVEL_CHANGES):
        (version,) = reader.read_fields(f"{VERSION_BYTES}s")
        if held is None or held_version is None or not held_version.startswith(version):
            raise PayloadError("it lacks an earlier version")
        if form == Form.HELD:
            return held, held_version
        if (earlier := read_floats(held)) is None or earlier.shape != shape:
            raise PayloadError("its earlier version has another shape")
    elif form != Form.LEVELS:
        raise PayloadError(f"an array has the unknown form {form}")
    (version,) = reader.read_fields(f"{VERSION_BYTES}s")
    rounded = RoundedArray.read(reader, shape, array.dtype, earlier)
    if rounded.value_range is not None:
        version += rounded.value_range.to_bytes()
    return Array(rounded.restore()), version


def _is_unchanged(array: Array, received: Array) -> bool:
    described = [(compared.stype, read_shape_and_dtype(compared)) for compared in (array, received)]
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

    The result is `place` itself if the array received there is near the values. A reply with fewer
    arrays shifts the places.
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
