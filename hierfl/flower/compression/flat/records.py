"""The records that the flat format adds to Flower messages."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, RecordDict

from hierfl.codecs import AnyCodec, halve_zeros, make_codec
from hierfl.errors import ConfigError, PayloadError
from hierfl.flower.compression.flat.tensors import ArrayRecordSchema
from hierfl.flower.wire import ONEBIT_RECORD_KEY
from hierfl.numerics.buffers import Vector
from hierfl.numerics.layout import Layout

EXACT_VECTORS_KEY = "exact"
"""The key of the uncompressed vectors in the compression's ConfigRecord, in both directions."""

IS_CHANGE_KEY = "is_change"
"""The flag of a reply whose arrays are a change or a gradient, and not a model."""

CodecSpec = str | Mapping[str, Mapping[str, int | float]]
"""A codec's name, or {name: {option: value}}."""

EARLY_ROUNDS_CODEC: CodecSpec = {"qsgd": {"bits": 4}}
"""The codec of the first updates and of the model's first changes, if the chosen one is coarser.

The model changes most in the first rounds, and nodes have got it as a whole for them anyway.
"""

EARLY_ROUND_COUNT = 2
"""The number of first rounds that use `EARLY_ROUNDS_CODEC`."""

HIGH_PRECISION_CODEC: CodecSpec = {"qsgd": {"bits": 8}}
"""The fallback codec if a coarser codec's error is too large; see `is_codec_error_too_large`."""

MAX_RELATIVE_CODEC_ERROR = 0.1
"""The largest error of a coarser codec, relative to the weights."""


def make_codec_from_spec(spec: CodecSpec, tensors: ArrayRecordSchema) -> AnyCodec:
    """Create the codec that a `CodecSpec` names, for a model's compressible arrays.

    Raises:
        ConfigError: there is no such codec, or an option is wrong.
    """
    named = {spec: {}} if isinstance(spec, str) else spec
    if len(named) != 1:
        raise ConfigError("codec", f"expected one name with its options, got {spec!r}")
    ((name, options),) = named.items()
    codec = make_codec(name, tensors.layout, **options)
    halve_zeros(codec)
    return codec


def is_coarse_codec(codec: AnyCodec, tensors: ArrayRecordSchema) -> bool:
    """Return whether a codec sends fewer bytes than 4-bit QSGD (`EARLY_ROUNDS_CODEC`)."""
    return codec.sizes().most < make_codec_from_spec(EARLY_ROUNDS_CODEC, tensors).sizes().most


def is_codec_error_too_large(
    error: Vector, change: Vector, weights: Vector, layout: Layout
) -> bool:
    """Return whether the error of an encoded change would harm the training.

    An error is noise in the weights. With a high learning rate, few coordinates change much and the
    others little, and the error of one bit per coordinate can be as large as the weights.

    Args:
        error: the change minus the decoded change.
        change: the change; tensors whose change is zero are ignored.
        weights: the model.
        layout: the layout of `error`, `change` and `weights`.
    """
    moved = [tensor for tensor in layout.slices if change[tensor].any()]
    squares = [sum(float(x[tensor] @ x[tensor]) for tensor in moved) for x in (error, weights)]
    return squares[0] > MAX_RELATIVE_CODEC_ERROR**2 * squares[1]


def compute_model_checksum(reference: Vector) -> int:
    """Return the CRC-32 of a flat model, with which a node compares its model to the server's."""
    return zlib.crc32(np.ascontiguousarray(reference).view(np.uint8).data)


@dataclass(frozen=True)
class DownlinkRecord:
    """The record from the server that updates a node's copy of the model (the reference).

    The attributes are the keys of the ConfigRecord. A journal may have the digest of the record;
    see `hierfl.migrate.journal`.

    Attributes:
        session: identifies the run of the server.
        version: the version of the reference after the update.
        changes: payloads of the downlink codec, one per version; empty if `whole`.
        whole: whether the message has the reference itself.
        last: always empty.
        checksum: the checksum of the reference at `version`.
        codecs: the codec of replies and the codec of changes, a list in JSON.
        early: whether the reply should be encoded by `EARLY_ROUNDS_CODEC`.
        numbers: the number of coordinates that the changes encode; 0 if there are no changes.
        finest: always True; the mod refuses a request without this key.
        exact_names: the vectors that are also sent as float32; see `exact_vectors.py`.
        exact: the values of the vectors in `exact_names`.
        snapshot: the model to which `changes` apply, see `SnapshotCodec`; b"": the node's own.
        schema: with a snapshot, `ArrayRecordSchema.to_json`.
        takes_changes: whether a reply with `IS_CHANGE_KEY` encodes its arrays themselves, and not
            their difference from the model. Set after the first such reply.
    """

    session: str
    version: int
    changes: list[bytes]
    whole: bool
    last: bytes
    checksum: int
    codecs: str
    early: bool = False
    numbers: int = 0
    finest: bool = False
    exact_names: list[str] = field(default_factory=list)
    exact: bytes = b""
    snapshot: bytes = b""
    schema: str = ""
    takes_changes: bool = False

    def to_config_record(self) -> ConfigRecord:
        """Return the record, without the optional keys that are unused."""
        unused = [] if self.exact_names else ["exact_names", EXACT_VECTORS_KEY]
        unused += [] if self.snapshot else ["snapshot", "schema"]
        unused += [] if self.takes_changes else ["takes_changes"]
        return ConfigRecord({key: value for key, value in vars(self).items() if key not in unused})

    def parse_codec_specs(self) -> tuple[CodecSpec, CodecSpec]:
        """Return the codecs of the nodes' updates and of the server's model changes."""
        uplink, downlink = json.loads(self.codecs)
        return uplink, downlink

    @classmethod
    def from_content(cls, content: RecordDict) -> DownlinkRecord | None:
        """Parse the record of a message; return None if there is none.

        Raises:
            PayloadError: the record is malformed.
        """
        if ONEBIT_RECORD_KEY not in content:
            return None
        record: Any = content[ONEBIT_RECORD_KEY]
        try:
            down = cls(**{key.name: record[key.name] for key in fields(cls) if key.name in record})
            down.parse_codec_specs()
            return down
        except (TypeError, ValueError) as error:
            raise PayloadError(f"a message's {ONEBIT_RECORD_KEY!r} is malformed: {error}") from None


def make_uplink_record(key: str, payload: bytes, spec: CodecSpec, numbers: int) -> ConfigRecord:
    """Return the record of a reply, with the encoded update of the ArrayRecord `key`.

    Args:
        key: the ArrayRecord's key in the reply.
        payload: the encoded update.
        spec: the codec of the payload.
        numbers: the number of coordinates that the payload encodes.
    """
    flags = {"finer": spec == EARLY_ROUNDS_CODEC, "finest": spec == HIGH_PRECISION_CODEC}
    return ConfigRecord({"update": payload, "arrays": key, "numbers": numbers, **flags})


def count_float32_bytes(record: ConfigRecord) -> int:
    """Return the bytes that the changes or the update of a record would have as float32."""
    numbers = record.get("numbers")
    if isinstance(numbers, int):
        return 4 * numbers
    return 0


def pop_encoded_update(
    content: RecordDict, uplink: CodecSpec
) -> tuple[str, bytes, CodecSpec] | None:
    """Remove the uplink record from a reply; return (array key, payload, codec), or None.

    Args:
        content: the reply's content.
        uplink: the codec that nodes use unless they say otherwise.
    """
    record: Any = content.pop(ONEBIT_RECORD_KEY, {})
    key = record.get("arrays")
    update = record.get("update")
    if not isinstance(key, str) or not isinstance(update, bytes):
        return None
    others = {"finer": EARLY_ROUNDS_CODEC, "finest": HIGH_PRECISION_CODEC}
    spec = next((spec for flag, spec in others.items() if record.get(flag) is True), uplink)
    return key, update, spec
