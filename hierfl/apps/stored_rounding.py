"""Compresses requests exactly as releases 0.6.0 and 0.7.0 did, to resume their stored runs.

If the app of such a run has a training loop of its own, the journal has the digests of the
compressed messages, so nothing here may change a byte.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import replace

import numpy as np
from flwr.app import Array, ConfigRecord, RecordDict

from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import (
    Floats,
    compute_rms,
    is_nearly_equal,
    read_floats,
    take_sample,
    widen_floats,
)
from hierfl.flower.compression.downlink import RoundedArray, round_to_step
from hierfl.flower.compression.request_history import ArrayRecipients, RequestHistory
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.flower.compression.steps import (
    Scale,
    count_halvings,
    fold_shape,
    has_only_whole_numbers,
    is_small,
)
from hierfl.flower.compression.versions import SentArray, VersionStore


class ServerEndWithPlainBytes(ServerEnd):
    """The server's end of release 0.7.0."""

    def __init__(self) -> None:
        super().__init__()
        self._deflates_bytes = False

    def _make_request_record(self, content: RecordDict) -> ConfigRecord:
        return _restore_former_record(super()._make_request_record(content))


class ServerEndWithoutMeasuring(ServerEndWithPlainBytes):
    """The server's end of release 0.6.0."""

    def __init__(self) -> None:
        super().__init__()
        self._versions = store = _RoundedVersionStore()
        self._history = _MagnitudeHistory(store)

    def _make_request_record(self, content: RecordDict) -> ConfigRecord:
        return _restore_former_record(payloads.make_request_record(self._session))


def _restore_former_record(record: ConfigRecord) -> ConfigRecord:
    del record[payloads.INFLATES_KEY]
    record["last"] = b""
    record["changes"] = list[bytes]()
    return record


class _RoundedVersionStore(VersionStore):
    def find_newest(self, recipients: ArrayRecipients) -> RoundedArray | None:
        held = (self._stored[version].held for version in self._sort_newest_first(recipients.held))
        return next((array for array in held if isinstance(array, RoundedArray)), None)

    def encode_whole(self, sent: SentArray) -> Array:
        if sent.rounded is not None:
            return super().encode_whole(sent)
        values = read_floats(sent.original)
        if values is None or is_small(values) or not has_only_whole_numbers(values):
            return sent.original
        return payloads.deflate_array(sent.original, zlib.Z_DEFAULT_STRATEGY)


class _MagnitudeHistory(RequestHistory):
    _store: _RoundedVersionStore

    def __init__(self, store: _RoundedVersionStore) -> None:
        super().__init__(store)
        self._earlier_arrays: dict[str, SentArray] = {}
        self._new_arrays: dict[str, SentArray] = {}

    def round(
        self, place: str, array: Array, source: bytes, recipients: ArrayRecipients
    ) -> SentArray:
        latest = self._earlier_arrays.get(place)
        sent = self._store.find(array, source) or self._round(array, source, latest, recipients)
        self._new_arrays[place] = latest if latest and latest.version == sent.version else sent
        return sent

    def finish_batch(self) -> None:
        self._earlier_arrays = payloads.merge_held(self._earlier_arrays, self._new_arrays)
        self._new_arrays = {}

    def _round(
        self, array: Array, source: bytes, latest: SentArray | None, recipients: ArrayRecipients
    ) -> SentArray:
        values = read_floats(array)
        if values is None or is_small(values) or has_only_whole_numbers(values):
            return SentArray(array, source, None)
        exact = read_floats(latest.original) if latest and latest.rounded else None
        if latest and exact is not None and is_nearly_equal(values, exact, 2.0**-16):
            return replace(latest, original=array)
        if latest and latest.rounded and (recipients.are_all or latest.version in recipients.held):
            earlier: RoundedArray | None = latest.rounded
        else:
            earlier = self._store.find_newest(recipients)
            exact = None if earlier is None else earlier.restore()
        sent = SentArray.from_rounded(array, source, _round_by_magnitude(values, earlier, exact))
        if sent.rounded is not None:
            self._store.add(sent, source)
        return sent


@np.errstate(over="ignore")
def _round_by_magnitude(
    values: Floats, earlier: RoundedArray | None, earlier_values: Floats | None
) -> RoundedArray | None:
    wide = widen_floats(values)
    scale = _measure_magnitudes(wide)
    if not 0 < scale.spread < math.inf:
        return None
    step = scale.spread / 64
    if earlier is not None and earlier_values is not None and earlier_values.shape == values.shape:
        change = compute_rms(wide - earlier_values)
        step = max(2 * change, earlier.steps.step / 2, 2.0**-16 * scale.spread)
        if 0.6 < step / earlier.steps.step < 1.7:
            step = earlier.steps.step
    return round_to_step(values, scale, min(step, 1 / 3 * scale.spread, scale.max_step))


def _measure_magnitudes(values: Floats) -> Scale:
    sizes = np.abs(values).reshape(fold_shape(values.shape))
    by_row = sizes.mean(axis=(1, 2))
    magnitude = float(by_row.mean())
    max_step = math.inf
    sample = take_sample(sizes)
    if math.isfinite(magnitude) and (sample := np.sort(sample[sample > 0])).size:
        if values.min() >= 0:
            max_step = 2 * float(sample[sample.size // 100])
        if max(values.shape) * 8 > values.size:
            magnitude = min(magnitude, 8 * float(sample[sample.size // 10]))
    columns = count_halvings(sizes.mean(axis=(0, 1)), 0)
    return Scale(magnitude, count_halvings(by_row, 0), columns, max_step)
