"""The arrays that a server has sent lately, from which it encodes the next ones."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from hashlib import sha256

from flwr.app import Array

from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import Floats, read_floats
from hierfl.flower.compression.downlink import RoundedArray
from hierfl.flower.compression.entropy import Integers
from hierfl.flower.compression.payloads import VERSION_BYTES, Form
from hierfl.flower.compression.sensitivity import Sensitivity
from hierfl.flower.compression.steps import is_small

STORED_MODELS = 4
"""The memory for earlier versions, in units of the largest request; a rounded one takes 1/4."""


@dataclass(frozen=True)
class SentArray:
    """An array of a request.

    Attributes:
        original: the strategy's array.
        version: names the array as nodes hold it.
        rounded: the array as nodes hold it; None: it is exact.
        sensitivity: how training has responded to the rounding of its earlier versions.
        noise: the root mean square of what the rounding of requests leaves in its next version.
        earlier: an earlier, nearly equal original, which nodes get in its place if it is exact.
    """

    original: Array
    version: bytes
    rounded: RoundedArray | None
    sensitivity: Sensitivity = field(default_factory=Sensitivity)
    noise: float = 0.0
    earlier: Array | None = None

    @classmethod
    def from_rounded(cls, array: Array, source: bytes, rounded: RoundedArray | None) -> SentArray:
        """Name the version of an array whose `hash_array` is `source`."""
        if rounded is None:
            return cls(array, source, None)
        digest = sha256(source + rounded.steps.to_bytes()).digest()
        return cls(array, digest[:VERSION_BYTES], rounded)

    def restore(self) -> Floats | None:
        """Return the values that nodes hold; None unless they are floats."""
        return read_floats(self.original) if self.rounded is None else self.rounded.restore()


@dataclass(frozen=True)
class _StoredVersion:
    held: RoundedArray | Floats
    source: bytes  # the hash of the original
    serial: int

    @property
    def numbers(self) -> Floats | Integers:
        return self.held.levels if isinstance(self.held, RoundedArray) else self.held

    def restore(self) -> Floats:
        return self.held.restore() if isinstance(self.held, RoundedArray) else self.held


class VersionStore:
    """Keeps the latest versions, in a memory that no number of nodes enlarges."""

    def __init__(self) -> None:
        self._stored = OrderedDict[bytes, _StoredVersion]()  # the least recently sent first
        self._version_by_source: dict[bytes, bytes] = {}
        self._stored_bytes = 0
        self._max_bytes = 0
        self._serial = 0

    def find(self, array: Array, source: bytes) -> SentArray | None:
        """Return an array as it was last sent, by its `hash_array`; None if it is not stored."""
        if (version := self._version_by_source.get(source)) is None:
            return None
        self._stored.move_to_end(version)
        held = self._stored[version].held
        return SentArray(array, version, held if isinstance(held, RoundedArray) else None)

    def restore(self, version: bytes) -> Floats | None:
        """Return a version as nodes hold it; None if it is not stored."""
        return self._stored[version].restore() if version in self._stored else None

    def add(self, sent: SentArray, source: bytes) -> None:
        """Store a version of an array of floats, in place of an earlier one of the same source."""
        if source in self._version_by_source:
            self._remove(self._version_by_source[source])
        held = sent.rounded or read_floats(sent.original)
        assert held is not None
        self._serial += 1
        self._stored[sent.version] = stored = _StoredVersion(held, source, self._serial)
        self._version_by_source[source] = sent.version
        self._stored_bytes += stored.numbers.nbytes

    def encode(self, sent: SentArray, held: Collection[bytes | None]) -> dict[bytes | None, Array]:
        """Return an array as it travels to nodes, by the version that they hold; None: none."""
        encoded: dict[bytes | None, Array] = {}
        original = sent.original
        if sent.version in held and original.data:
            encoded[sent.version] = payloads.wrap_payload(original, Form.HELD, sent.version)
        # An edge gets each payload once. Together they must stay shorter than the array itself.
        room = len(original.data) // 2
        for version in self._sort_newest_first({*held} - {sent.version}):
            earlier = self._stored[version]
            if sent.rounded and earlier.numbers.shape == sent.rounded.levels.shape:
                changes = sent.rounded.to_bytes(earlier.restore())
                if (room := room - len(changes)) < 0:
                    break
                parts = version, sent.version, changes
                encoded[version] = payloads.wrap_payload(original, Form.LEVEL_CHANGES, *parts)
        if others := {*held} - encoded.keys():
            encoded |= dict.fromkeys(others, self.encode_whole(sent))
        return encoded

    def encode_whole(self, sent: SentArray) -> Array:
        """Return an array as it travels to a node that holds no earlier version."""
        if sent.rounded is not None:
            levels = sent.rounded.to_bytes(None)
            return payloads.wrap_payload(sent.original, Form.LEVELS, sent.version, levels)
        values = read_floats(sent.original)
        if values is None or is_small(values):
            return sent.original
        return payloads.deflate_array(sent.earlier or sent.original)

    def forget_oldest(self, request_bytes: int) -> None:
        """Free memory after a batch whose largest request had so many bytes."""
        self._max_bytes = max(self._max_bytes, STORED_MODELS * request_bytes)
        while self._stored_bytes > self._max_bytes:
            self._remove(next(iter(self._stored)))

    def _remove(self, version: bytes) -> None:
        stored = self._stored.pop(version)
        del self._version_by_source[stored.source]
        self._stored_bytes -= stored.numbers.nbytes

    def _sort_newest_first(self, versions: Iterable[bytes | None]) -> list[bytes]:
        known = [version for version in versions if version is not None and version in self._stored]
        return sorted(known, key=lambda version: -self._stored[version].serial)
