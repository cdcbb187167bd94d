"""The node's end of the flat format: it decodes the model, and encodes the node's update."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Error, Message, RecordDict
from numpy.typing import NDArray

from hierfl.codecs import AnyCodec, encode
from hierfl.errors import PayloadError
from hierfl.flower.compression import unchanged_arrays
from hierfl.flower.compression.flat.exact_vectors import encode_exact_vectors, insert_exact_vectors
from hierfl.flower.compression.flat.fractions import list_fractions, restore_fractions
from hierfl.flower.compression.flat.predictive_codec import PredictiveCodec
from hierfl.flower.compression.flat.records import (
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
    make_uplink_record,
)
from hierfl.flower.compression.flat.snapshot import SnapshotCodec
from hierfl.flower.compression.flat.tensors import ArrayRecordSchema
from hierfl.flower.link.app_messages import is_train_message
from hierfl.flower.wire import LACKS_MODEL_ERROR_CODE, ONEBIT_RECORD_KEY
from hierfl.numerics.buffers import Vector
from hierfl.numerics.layout import Layout
from hierfl.numerics.rng import make_keyed_generator

log = logging.getLogger(__name__)

MAX_FIRST_UPDATE_FACTOR = 4.0
"""The maximum factor by which a node's first update is scaled up; see `run_flat_mod`."""

ClientAppHandler = Callable[[Message, Context], Message]


def run_flat_mod(message: Message, context: Context, call_next: ClientAppHandler) -> Message:
    """Decode a request, call the app, and encode its reply.

    The app gets and returns whole models. The node sends its update u, the returned model minus the
    received one, encoded with error feedback (Karimireddy et al. 2019, arXiv 1901.09847):

        residual += u,  payload = encode(residual),  residual -= decode(payload)

    A codec that keeps only a part p of an update would begin slowly, because the rest builds up in
    the residual until the residual holds 1/p - 1 updates. To skip this phase, the first update is
    divided by p. In the first rounds, and whenever the codec's error would be large relative to the
    weights, a finer codec is used, and the residual is left unchanged.

    Some apps return a change or a gradient, as in SCAFFOLD. Arrays that are nearer to zero than to
    the received model count as such a change, and are u themselves.

    The ServerApp's `OneBit` chooses the codec. `context.state` stores the reference (the received
    model) and the residual, float32[d] each, and the reference's last change, int8[d]. Messages of
    a ServerApp without `OneBit` are not changed.
    """
    downlink = DownlinkRecord.from_content(message.content)
    if downlink is None:
        return call_next(message, context)
    record = message.content.pop(ONEBIT_RECORD_KEY)
    key, arrays = next(iter(message.content.array_records.items()))
    try:
        node = _apply_downlink(downlink, ArrayRecord({**arrays}), context)
    except PayloadError as error:
        log.warning("%s", error)
        return Message(Error(LACKS_MODEL_ERROR_CODE, str(error)), reply_to=message)
    given = insert_exact_vectors(
        node.tensors.layout, downlink.exact_names, node.reference, downlink.exact
    )
    # In place: a mod around this one that clips or adds noise, such as LocalDpMod, then finds that
    # the reply has other arrays and fails. Otherwise it would silently skip the update.
    arrays.clear()
    arrays.update(node.tensors.build_record(given, node.uncompressed_arrays))
    restore_fractions(arrays, record)
    is_train_request = is_train_message(message)
    sent = unchanged_arrays.copy_request_arrays(message)
    reply = call_next(message, context)
    if is_train_request and reply.has_content():
        _compress_reply(reply.content, key, given, node, downlink, context)
    unchanged_arrays.omit_unchanged_arrays(reply, sent)
    return reply


@dataclass
class _OneBitNodeState:
    """The state of a node between messages, stored in `context.state`."""

    tensors: ArrayRecordSchema
    uncompressed_arrays: ArrayRecord
    reference: Vector
    last_change: bytes

    @classmethod
    def from_context_state(cls, down: DownlinkRecord, state: RecordDict) -> _OneBitNodeState:
        """Read the state, to which the changes in `down` can be applied.

        Raises:
            PayloadError: the node does not have the version that the changes start from.
        """
        record: Any = state.config_records.get(ONEBIT_RECORD_KEY, ConfigRecord())
        start = down.version - len(down.changes)
        if (record.get("session"), record.get("version")) != (down.session, start):
            raise PayloadError(
                f"this node does not have version {start} of the model: it needs the whole model"
            )
        tensors = ArrayRecordSchema.from_json(str(record["tensors"]))
        reference = np.array(state.array_records[f"{ONEBIT_RECORD_KEY}.reference"]["x"].numpy())
        return cls(
            tensors, state.array_records[f"{ONEBIT_RECORD_KEY}.rest"], reference, record["last"]
        )

    def save_to_context_state(self, down: DownlinkRecord, state: RecordDict) -> None:
        """Store the state for the next message."""
        state[ONEBIT_RECORD_KEY] = ConfigRecord(
            {
                "session": down.session,
                "version": down.version,
                "tensors": self.tensors.to_json(),
                "last": self.last_change,
            }
        )
        state[f"{ONEBIT_RECORD_KEY}.reference"] = ArrayRecord({"x": Array(self.reference)})
        state[f"{ONEBIT_RECORD_KEY}.rest"] = self.uncompressed_arrays


def _apply_downlink(
    downlink: DownlinkRecord, arrays: ArrayRecord, context: Context
) -> _OneBitNodeState:
    """Update the reference to the server's version."""
    known = context.state.config_records.get(ONEBIT_RECORD_KEY, ConfigRecord())
    if known.get("session") != downlink.session:
        context.state.pop(f"{ONEBIT_RECORD_KEY}.residual", None)  # from another model
    if downlink.whole:
        tensors = ArrayRecordSchema.from_record(arrays)
        reference = tensors.flatten(arrays).astype(np.float32)
        node = _OneBitNodeState(tensors, tensors.extract_uncompressed(arrays), reference, b"")
    else:
        if downlink.snapshot:
            tensors = ArrayRecordSchema.from_json(downlink.schema)
            reference = SnapshotCodec(tensors.layout).decode(downlink.snapshot)
            node = _OneBitNodeState(tensors, arrays, reference, b"")
        else:
            node = _OneBitNodeState.from_context_state(downlink, context.state)
        codec = make_codec_from_spec(downlink.parse_codec_specs()[1], node.tensors)
        changes = PredictiveCodec(codec, node.tensors.layout, node.last_change)
        for payload in downlink.changes:
            node.reference += changes.decode(payload)
        node.last_change = changes.last_change
        node.uncompressed_arrays = arrays
    if compute_model_checksum(node.reference) != downlink.checksum:
        # Forget the version, so that no later change is applied to the wrong model.
        context.state.pop(ONEBIT_RECORD_KEY, None)
        raise PayloadError("this node's model differs from the server's: it needs the whole model")
    node.save_to_context_state(downlink, context.state)
    return node


def _compress_reply(
    content: RecordDict,
    key: str,
    given: Vector,
    node: _OneBitNodeState,
    downlink: DownlinkRecord,
    context: Context,
) -> None:
    """Replace a reply's model by its encoded change from `given`, the request's model `key`."""
    if key not in content.array_records:
        if len(content.array_records) != 1:
            raise ValueError(
                f"the app replied with {len(content.array_records)} ArrayRecords, of which none "
                f"has the name of the received model, {key!r}"
            )
        (key,) = content.array_records
    arrays = content.array_records[key]
    returned = node.tensors.flatten(arrays)
    exact = encode_exact_vectors(node.tensors.layout, downlink.exact_names, returned)
    update = returned - given
    if not np.isfinite(update).all():
        raise ValueError("the app replied with a model that is not finite")
    is_change = returned @ returned < update @ update
    if is_change and downlink.takes_changes:
        update = returned
    del returned  # as large as two models
    uplink, _ = downlink.parse_codec_specs()
    spec = _choose_uplink_codec(update.astype(np.float32), node, downlink)
    codec = make_codec_from_spec(spec, node.tensors)
    residual_key = f"{ONEBIT_RECORD_KEY}.residual"
    state = context.state
    # Without a contraction the residual could grow; with a finer codec it would be tiny.
    keeps_residual = codec.contracts and spec == uplink
    rng = make_keyed_generator(0, str(context.node_id), downlink.version, 0, "flower uplink")
    if not keeps_residual:
        pass
    elif residual_key in state and state.array_records[residual_key]["x"].shape == (update.size,):
        update += state.array_records[residual_key]["x"].numpy()
    else:
        _scale_up_first_update(update, codec, node.tensors.layout, rng)
    residual = update.astype(np.float32)
    payload = encode(codec, residual, rng)
    if keeps_residual:  # otherwise the last residual waits for the next update with this codec
        residual -= codec.decode(payload)
        state[residual_key] = ArrayRecord({"x": Array(residual)})
    content[key] = node.tensors.extract_uncompressed(arrays)
    content[ONEBIT_RECORD_KEY] = make_uplink_record(key, payload, spec, update.size)
    fractions = list_fractions(arrays, content.array_records[key])
    content.config_records[ONEBIT_RECORD_KEY].update(fractions)
    if exact:
        content.config_records[ONEBIT_RECORD_KEY][EXACT_VECTORS_KEY] = exact
    if is_change:
        content.config_records[ONEBIT_RECORD_KEY][IS_CHANGE_KEY] = True


def _choose_uplink_codec(
    update: Vector, node: _OneBitNodeState, downlink: DownlinkRecord
) -> CodecSpec:
    """Return the codec for an update: the ServerApp's, or a finer one."""
    uplink, _ = downlink.parse_codec_specs()
    if not is_coarse_codec(make_codec_from_spec(uplink, node.tensors), node.tensors):
        return uplink
    spec = EARLY_ROUNDS_CODEC if downlink.early else uplink
    codec = make_codec_from_spec(spec, node.tensors)
    rng = make_keyed_generator(0, "trial", 0, 0, "flower uplink")
    error = update - codec.decode(encode(codec, update, rng))
    if is_codec_error_too_large(error, update, node.reference, node.tensors.layout):
        return HIGH_PRECISION_CODEC
    return spec


def _scale_up_first_update(
    update: NDArray[np.float64], codec: AnyCodec, layout: Layout, rng: np.random.Generator
) -> None:
    """Divide each tensor of an update by the part of it that the codec keeps."""
    decoded = codec.decode(encode(codec, update.astype(np.float32), rng))
    for tensor in layout.slices:
        whole, part = (float(x[tensor] @ update[tensor]) for x in (update, decoded))
        if part > 0:
            update[tensor] *= min(MAX_FIRST_UPDATE_FACTOR, whole / part)
