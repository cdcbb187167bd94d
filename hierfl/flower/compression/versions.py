"""The rounded arrays that a server has sent lately, from which it encodes the next ones."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from hashlib import sha256

from flwr.app import Array

from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import Floats, is_nearly_equal, read_floats
from hierfl.flower.compression.downlink import MIN_RELATIVE_STEP, RoundedArray, round_array
from hierfl.flower.compression.payloads import VERSION_BYTES, Form
from hierfl.flower.compression.steps import has_only_whole_numbers, is_small

STORED_MODELS = 4
"""The memory for earlier versions, in units of the largest request; a version takes 1/4 or 1/2."""


@dataclass(frozen=True)
class SentArray:
    """An array of a request.

    Attributes:
        original: the strategy's array.
        version: names the array as nodes hold it.
        rounded: the array as nodes hold it; None: it is the original.
    """

    original: Array
    version: bytes
    rounded: RoundedArray | None

    def restore(self) -> Floats | None:
        """Return the values that nodes hold; None unless they are floats."""
        return read_floats(self.original) if self.rounded is None else self.rounded.restore()


@dataclass(frozen=True)
class _StoredVersion:
    rounded: RoundedArray
    source: bytes  # the hash of the original
    serial: int


class VersionStore:
    """Rounds arrays, and keeps the latest versions in a memory that no number of nodes enlarges."""

    def __init__(self) -> None:
        self._stored = OrderedDict[bytes, _StoredVersion]()  # the least recently sent first
        self._version_by_source: dict[bytes, bytes] = {}
        self._latest: dict[str, SentArray] = {}  # by their places
        self._stored_bytes = 0
        self._max_bytes = 0
        self._serial = 0

    def round(
        self, place: str, array: Array, source: bytes, held: Collection[bytes], *, is_common: bool
    ) -> SentArray:
        """Round an array with a step that suits its change.

        Args:
            place: its key in `list_arrays`.
            array: the array.
            source: its `hash_array`.
            held: the versions that its recipients hold in this place.
            is_common: whether several nodes get it, and none another. Then its change is that from
                the last request. Otherwise that may have been another node's model.
        """
        values = read_floats(array)
        if values is None or is_small(values) or has_only_whole_numbers(values):
            return SentArray(array, source, None)
        if (version := self._version_by_source.get(source)) is not None:
            self._stored.move_to_end(version)
            return SentArray(array, version, self._stored[version].rounded)
        latest = self._latest.get(place)
        exact = read_floats(latest.original) if latest and latest.rounded else None
        if latest and exact is not None and is_nearly_equal(values, exact, MIN_RELATIVE_STEP):
            return SentArray(array, latest.version, latest.rounded)
        if latest and latest.rounded and (is_common or latest.version in held):
            earlier: RoundedArray | None = latest.rounded
        else:
            known = self._sort_newest_first(held)
            earlier = self._stored[known[0]].rounded if known else None
            exact = None if earlier is None else earlier.restore()
        if earlier is None or earlier.levels.shape != values.shape:
            rounded = round_array(values)
        else:
            rounded = round_array(values, exact, earlier.steps.step)
        if rounded is None:
            return SentArray(array, source, None)
        version = sha256(source + rounded.steps.to_bytes()).digest()[:VERSION_BYTES]
        self._serial += 1
        self._stored[version] = _StoredVersion(rounded, source, self._serial)
        self._version_by_source[source] = version
        self._stored_bytes += rounded.levels.nbytes
        return SentArray(array, version, rounded)

    def encode(self, sent: SentArray, held: Collection[bytes | None]) -> dict[bytes | None, Array]:
        """Return an array as it travels to nodes, by the version that they hold; None: none."""
        encoded: dict[bytes | None, Array] = {}
        original = sent.original
        if sent.version in held and original.data:
            encoded[sent.version] = payloads.wrap_payload(original, Form.HELD, sent.version)
        # An edge gets each payload once. Together they must stay shorter than the array itself.
        room = len(original.data) // 2
        for version in self._sort_newest_first({*held} - {sent.version}):
            earlier = self._stored[version].rounded
            if sent.rounded and earlier.levels.shape == sent.rounded.levels.shape:
                changes = sent.rounded.to_bytes(earlier.restore())
                if (room := room - len(changes)) < 0:
                    break
                parts = version, sent.version, changes
                encoded[version] = payloads.wrap_payload(original, Form.LEVEL_CHANGES, *parts)
        if others := {*held} - encoded.keys():
            encoded |= dict.fromkeys(others, encode_whole_array(sent))
        return encoded

    def finish_batch(self, latest: dict[str, SentArray], request_bytes: int) -> None:
        """Note the last array in each place of a batch, and forget the oldest versions."""
        for place, sent in latest.items():
            if place in self._latest and self._latest[place].version == sent.version:
                latest[place] = self._latest[place]  # so that tiny changes add up
        self._latest = payloads.merge_held(self._latest, latest)
        self._max_bytes = max(self._max_bytes, STORED_MODELS * request_bytes)
        while self._stored_bytes > self._max_bytes:
            _, oldest = self._stored.popitem(last=False)
            del self._version_by_source[oldest.source]
            self._stored_bytes -= oldest.rounded.levels.nbytes

    def _sort_newest_first(self, versions: Iterable[bytes | None]) -> list[bytes]:
        known = [one for one in versions if one is not None and one in self._stored]
        return sorted(known, key=lambda version: -self._stored[version].serial)


def encode_whole_array(sent: SentArray) -> Array:
    """Return an array as it travels to a node that holds no earlier version."""
    if sent.rounded is not None:
        levels = sent.rounded.to_bytes(None)
        return payloads.wrap_payload(sent.original, Form.LEVELS, sent.version, levels)
    values = read_floats(sent.original)
    if values is None or is_small(values) or not has_only_whole_numbers(values):
        return sent.original
    return payloads.deflate_array(sent.original)
