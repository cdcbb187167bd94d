"""The server side of model compression: tracks the nodes' model, encodes and decodes messages."""

from __future__ import annotations

import json
import logging
from collections import deque
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from itertools import count
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict

from hierfl.errors import ConfigError, PayloadError
from hierfl.flower.compression import unchanged_arrays
from hierfl.flower.compression.flat.exact_vectors import (
    encode_exact_vectors,
    find_exact_vectors,
    insert_exact_vectors,
)
from hierfl.flower.compression.flat.fractions import list_fractions, restore_fractions
from hierfl.flower.compression.flat.predictive_codec import PredictiveCodec
from hierfl.flower.compression.flat.records import (
    EARLY_ROUND_COUNT,
    EARLY_ROUNDS_CODEC,
    EXACT_VECTORS_KEY,
    HIGH_PRECISION_CODEC,
    IS_CHANGE_KEY,
    CodecSpec,
    DownlinkRecord,
    compute_model_checksum,
    is_coarse_codec,
    is_codec_error_too_large,
    make_codec_from_spec,
    pop_encoded_update,
)
from hierfl.flower.compression.flat.snapshot import SnapshotCodec
from hierfl.flower.compression.flat.tensors import ArrayRecordSchema
from hierfl.flower.compression.refusals import (
    check_clipping,
    make_missing_mod_error,
)
from hierfl.flower.link.app_messages import is_train_message
from hierfl.flower.wire import ONEBIT_RECORD_KEY
from hierfl.numerics.buffers import Vector
from hierfl.numerics.rng import make_keyed_generator

log = logging.getLogger(__name__)

_SESSION_COUNTER = count()

SNAPSHOT_MARGIN = 1.05
"""A new snapshot must be shorter by this factor, since a change of the same size is more exact."""


class _CatchUp(NamedTuple):
    """What brings a node to the current version, and its bytes; see `DownlinkRecord`."""

    size: int
    changes: list[bytes]
    snapshot: bytes = b""
    is_whole: bool = False


class ReferenceModel:
    """The server's copy of the nodes' model y, which follows the strategy's model x.

        y += decode(encode(x - y))

    The error of a change is part of the next change, since x - y is the residual (EF21-P,
    Gruntkowska et al. 2023, arXiv 2209.15218). Each change is predicted from the previous change,
    see `PredictiveCodec`. A finer codec is used for the first changes, and whenever the codec's
    error would be large relative to the weights. A node gets the shortest of: the changes that it
    has missed, the last snapshot with the changes since then, and y itself.

    Args:
        arrays: the first model, which is also the first version of y.
        uplink: the codec of replies.
        downlink: the codec of changes.

    Attributes:
        tensors: the names, shapes and dtypes of the model's arrays.
        strategy_model: the latest x, float64[d].
        node_model: y, float32[d].
        uncompressed_arrays: the arrays that are not compressed.
        exact_names: the compressed vectors that are also sent as they are in x.
        version: the version of y, from 1.
        takes_changes: see `DownlinkRecord`.
        fractions: see `list_fractions`.
        session: identifies this model within the process. The value is the same if the ServerApp is
            run again from the beginning.

    Raises:
        ConfigError: a codec is invalid, or the downlink codec is not a contraction.
        ValueError: the model has no floating-point array.
    """

    def __init__(self, arrays: ArrayRecord, uplink: CodecSpec, downlink: CodecSpec) -> None:
        self.tensors = tensors = ArrayRecordSchema.from_record(arrays)
        if not tensors.layout.d:
            raise ValueError("the model has no floating-point array that could be compressed")
        make_codec_from_spec(uplink, tensors)
        if not make_codec_from_spec(downlink, tensors).contracts:
            raise ConfigError(
                "downlink",
                f"{downlink!r} is not a contraction: its error may grow without bound",
                'Choose another codec, for example "sign" or {"qsgd": {"bits": 4}}.',
            )
        self.strategy_model = tensors.flatten(arrays)
        self.uncompressed_arrays = tensors.extract_uncompressed(arrays)
        self.node_model = self.strategy_model.astype(np.float32)
        self.exact_names = find_exact_vectors(tensors, self.strategy_model)
        self.version = 1
        self.takes_changes = False
        self.fractions: dict[str, Any] = {}
        self.session = str(next(_SESSION_COUNTER))
        self._uplink = uplink
        self._downlink = downlink
        self._recent_changes = deque[bytes]()
        self._recent_changes_codec = downlink
        self._last_change = b""  # see `PredictiveCodec`
        self._model_count = 1  # a snapshot is a new version, but not a new model of the strategy
        self._snapshot_codec = SnapshotCodec(tensors.layout)
        self._snapshot = b""
        self._snapshot_version: int | None = None

    def to_array_record(self) -> ArrayRecord:
        """Return the model as up-to-date nodes have it, with its compression error."""
        model = insert_exact_vectors(
            self.tensors.layout, self.exact_names, self.node_model, self._encode_exact_vectors()
        )
        arrays = self.tensors.build_record(model, self.uncompressed_arrays)
        return restore_fractions(arrays, self.fractions)

    def _encode_exact_vectors(self) -> bytes:
        return encode_exact_vectors(self.tensors.layout, self.exact_names, self.strategy_model)

    def publish_model(self, arrays: ArrayRecord) -> None:
        """Encode the change to the strategy's new model, and apply it to the nodes' copy here."""
        x = self.tensors.flatten(arrays)
        rest = self.tensors.extract_uncompressed(arrays)
        if np.array_equal(x, self.strategy_model) and rest == self.uncompressed_arrays:
            return
        self._recent_changes.append(
            self._encode_and_apply_change((x - self.node_model).astype(np.float32))
        )
        self.strategy_model = x
        self.uncompressed_arrays = rest
        self.version += 1
        self._model_count += 1
        # Once the stored changes exceed the float32 model, sending the whole model is cheaper.
        while sum(map(len, self._recent_changes)) > 4 * self.tensors.layout.d:
            self._recent_changes.popleft()

    def _encode_and_apply_change(self, change: Vector) -> bytes:
        """Add an encoded change to the reference, and return its payload."""
        layout = self.tensors.layout
        specs = [self._downlink]
        if is_coarse_codec(make_codec_from_spec(self._downlink, self.tensors), self.tensors):
            specs = [
                EARLY_ROUNDS_CODEC if self._model_count <= EARLY_ROUND_COUNT else self._downlink,
                HIGH_PRECISION_CODEC,
            ]
        for spec in specs:
            rng = make_keyed_generator(0, "cloud", self.version, 0, "flower downlink")
            predictive_codec = PredictiveCodec(
                make_codec_from_spec(spec, self.tensors), layout, self._last_change
            )
            payload = predictive_codec.encode(change, rng)
            decoded = predictive_codec.decode(payload)
            if not is_codec_error_too_large(change - decoded, change, self.node_model, layout):
                break
        # Not in place: unanswered requests still refer to the old array.
        self.node_model = self.node_model + decoded
        if spec != self._recent_changes_codec:
            self._recent_changes.clear()  # a message has changes of one codec
        self._last_change = predictive_codec.last_change
        self._recent_changes_codec = spec
        return payload

    def prepare_downlinks(self, node_versions: Sequence[int | None]) -> None:
        """Let y begin again from a snapshot of x, if that is shorter for nodes at these versions.

        So a batch costs about 8 bits per coordinate and node at most, after the first model.
        """
        ways = [*map(self._choose_catch_up, node_versions)]
        limit = SNAPSHOT_MARGIN * self._snapshot_codec.size
        codec = make_codec_from_spec(self._downlink, self.tensors)
        may_round = self.version > 1 and codec.sizes().most <= limit
        if may_round and sum(way.size for way in ways) > limit * len(ways):
            self.version += 1
            rng = make_keyed_generator(0, "cloud", self.version, 0, "flower snapshot")
            model = self.strategy_model.astype(np.float32)
            self._snapshot = self._snapshot_codec.encode(model, rng)
            self._snapshot_version = self.version
            self.node_model = self._snapshot_codec.decode(self._snapshot)
            self._recent_changes.clear()
            self.skip_next_prediction()
        elif any(way.is_whole for way in ways):
            self.skip_next_prediction()

    def skip_next_prediction(self) -> None:
        """Encode the next change without the last one, which a node with a new model lacks."""
        self._last_change = b""

    def _choose_catch_up(self, node_version: int | None) -> _CatchUp:
        ways = []
        stored = list(self._recent_changes)
        oldest = self.version - len(stored)
        for start, snapshot in ((node_version, b""), (self._snapshot_version, self._snapshot)):
            if start is not None and start >= oldest:
                changes = stored[start - oldest :]
                ways.append(_CatchUp(len(snapshot) + sum(map(len, changes)), changes, snapshot))
        return min([*ways, self._whole_model], key=lambda way: way.size)

    @property
    def _whole_model(self) -> _CatchUp:
        return _CatchUp(self.node_model.nbytes, [], is_whole=True)

    def build_downlink(
        self, node_version: int | None, *, whole: bool = False
    ) -> tuple[ConfigRecord, ArrayRecord]:
        """Return the record and the arrays that update a node to the current version.

        Args:
            node_version: the node's version; None: it has none.
            whole: whether to send y itself.
        """
        _, changes, snapshot, is_whole = (
            self._whole_model if whole else self._choose_catch_up(node_version)
        )
        # Error feedback does not help a node that seldom replies, so its update needs more bits.
        is_rarely_asked = bool(snapshot) or self._snapshot_version == self.version
        down = DownlinkRecord(
            session=self.session,
            version=self.version,
            changes=changes,
            whole=is_whole,
            last=b"",
            checksum=compute_model_checksum(self.node_model),
            codecs=json.dumps(
                [self._uplink, self._recent_changes_codec if changes else self._downlink]
            ),
            early=self._model_count <= EARLY_ROUND_COUNT or is_rarely_asked,
            numbers=self.tensors.layout.d if changes or snapshot else 0,
            finest=True,
            exact_names=self.exact_names,
            exact=self._encode_exact_vectors() if self.version > 1 else b"",
            snapshot=snapshot,
            schema=self.tensors.to_json(),
            takes_changes=self.takes_changes,
        )
        arrays = self.uncompressed_arrays
        if is_whole:
            arrays = self.tensors.build_record(self.node_model, arrays)
        return ConfigRecord({**down.to_config_record(), **self.fractions}), arrays


@dataclass(frozen=True)
class CompressedRequest:
    """A message whose model was compressed, with what is needed to decode the reply to it.

    In asynchronous training, the server's model can have changed when the reply arrives.

    Attributes:
        message: the message as it is sent.
        content: the message's content before the compression.
        reference: the state of the server's `ReferenceModel` at that time.
    """

    message: Message
    content: RecordDict
    reference: ReferenceModel


class ModelCompressor:
    """Encodes the model in messages to nodes, and decodes the updates in their replies.

    The model is the first ArrayRecord of a message. The first message to a node has the whole
    model, later ones have the encoded change.

    Args:
        codec: the codec of the nodes' updates.
        downlink: the codec of the model's changes.
    """

    def __init__(self, codec: CodecSpec, downlink: CodecSpec) -> None:
        self._codec = codec
        self._downlink = downlink
        self._reference: ReferenceModel | None = None
        # A node's version is known only after the node has answered its latest request.
        self._version_by_node: dict[int, int] = {}
        self._latest_request_by_node: dict[int, CompressedRequest] = {}  # only unanswered requests

    @property
    def has_compressed(self) -> bool:
        """Whether any message with a model has been compressed so far."""
        return self._reference is not None

    def encode_requests(self, messages: Sequence[Message]) -> list[CompressedRequest]:
        """Replace each message's model by its change; nodes at one version share the content.

        Returns:
            One item for each message that has a model.

        Raises:
            ConfigError: a codec is invalid, the nodes would get different models, or the messages
                ask the nodes to clip their updates.
        """
        with_model = [message for message in messages if _has_model(message)]
        if not with_model:
            return []
        check_clipping(with_model)
        arrays = _get_common_model(with_model)
        if self._reference is None:
            self._reference = ReferenceModel(arrays, self._codec, self._downlink)
        self._reference.publish_model(arrays)
        self._reference.fractions = list_fractions(arrays, self._reference.uncompressed_arrays)
        nodes = [message.metadata.dst_node_id for message in with_model]
        self._reference.prepare_downlinks([*map(self._version_by_node.get, nodes)])
        # A copy: a reply must be decoded against the model that its request had.
        reference = copy(self._reference)
        contents: dict[tuple[int | None, int], RecordDict] = {}
        requests = []
        for message in with_model:
            node = message.metadata.dst_node_id
            content = message.content
            # The message may be lost, so the node's version is unknown until the node replies.
            node_version = self._version_by_node.pop(node, None)
            if (node_version, id(content)) not in contents:
                down, rest = reference.build_downlink(node_version)
                key = next(iter(content.array_records))
                contents[node_version, id(content)] = RecordDict(
                    {**content, key: rest, ONEBIT_RECORD_KEY: down}
                )
            message.content = contents[node_version, id(content)]
            self._latest_request_by_node[node] = CompressedRequest(message, content, reference)
            requests.append(self._latest_request_by_node[node])
        return requests

    def encode_whole_model(self, request: CompressedRequest) -> CompressedRequest:
        """Repeat a request with the whole model, for a node that could not apply the changes."""
        metadata = request.message.metadata
        down, arrays = request.reference.build_downlink(None, whole=True)
        key = next(iter(request.content.array_records))
        content = RecordDict({**request.content, key: arrays, ONEBIT_RECORD_KEY: down})
        node = metadata.dst_node_id
        message = Message(content, node, metadata.message_type, group_id=metadata.group_id)
        self._version_by_node.pop(node, None)
        repeated = CompressedRequest(message, request.content, request.reference)
        # From an earlier version, the node could not follow the predictions of later changes.
        if self._reference is not None and self._reference.version == request.reference.version:
            self._reference.skip_next_prediction()
            self._latest_request_by_node[node] = repeated
        return repeated

    def decode_reply(self, reply: Message, request: CompressedRequest) -> bool:
        """Replace the update in a reply by the whole model; return False if it is malformed.

        Raises:
            ConfigError: the node's ClientApp does not have the mod.
        """
        node = reply.metadata.src_node_id
        if self._latest_request_by_node.get(node) is request:
            del self._latest_request_by_node[node]
            if not reply.has_error():
                self._version_by_node[node] = request.reference.version
        if reply.has_error():
            return True
        if is_train_message(reply):
            return self._decode_update(reply, request.reference)
        if reply.content.array_records:
            unchanged_arrays.restore_unchanged_arrays(reply, request.reference.to_array_record())
        return True

    def _decode_update(self, reply: Message, reference: ReferenceModel) -> bool:
        node = reply.metadata.src_node_id
        content = reply.content
        record: Any = content.get(ONEBIT_RECORD_KEY, {})
        update = pop_encoded_update(content, self._codec)
        if update is None:
            raise make_missing_mod_error(f"node {node} replied with an uncompressed model")
        key, payload, spec = update
        is_change = record.get(IS_CHANGE_KEY) is True
        try:
            change = make_codec_from_spec(spec, reference.tensors).decode(payload)
            rest = content.array_records[key]
            model = insert_exact_vectors(
                reference.tensors.layout,
                reference.exact_names,
                change
                if is_change and reference.takes_changes
                else reference.strategy_model + change,
                record.get(EXACT_VECTORS_KEY, b""),
            )
            content[key] = restore_fractions(reference.tensors.build_record(model, rest), record)
        except (PayloadError, KeyError, ValueError) as error:
            log.warning("the reply of node %d is left out: %s", node, error)
            return False
        if is_change and self._reference is not None:
            self._reference.takes_changes = True
        return True


def _has_model(message: Message) -> bool:
    """Return whether a message has uncompressed arrays; "none" may be an empty one."""
    model = next(iter(message.content.array_records.values()), ArrayRecord())
    return ONEBIT_RECORD_KEY not in message.content and any(array.data for array in model.values())


def _get_common_model(messages: Sequence[Message]) -> ArrayRecord:
    """Return the model that all messages have.

    Raises:
        ConfigError: if the messages have different models.
    """
    models = [next(iter(message.content.array_records.values())) for message in messages]
    first = models[0]
    if any(model is not first and model != first for model in models):
        raise ConfigError(
            "OneBit",
            "the strategy sends different models to the nodes in one round",
            "Leave out `codec` and `downlink`.",
        )
    return first
