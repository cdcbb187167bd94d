"""The Flower mod for nodes: it decodes the model, and encodes the node's update."""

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
from hierfl.flower import unchanged
from hierfl.flower.prediction import PredictiveCodec
from hierfl.flower.tensors import Tensors
from hierfl.flower.wire import (
    FINER,
    FINEST,
    KEY,
    LACKS_MODEL,
    CodecSpec,
    Down,
    checksum,
    codec_of,
    is_coarse,
    is_too_large,
    is_train,
    up_record,
)
from hierfl.numerics.buffers import Vector
from hierfl.numerics.layout import Layout
from hierfl.numerics.rng import generator

log = logging.getLogger(__name__)

LARGEST = 4.0
"""The largest factor of a first update; codecs that keep less of it begin more slowly."""

Handler = Callable[[Message, Context], Message]
Mod = Callable[[Message, Context, Handler], Message]


def onebit() -> Mod:
    """Return the mod for a ClientApp whose ServerApp has its strategy in `OneBit`.

    The app gets and returns whole models. The node sends its update u, the returned model minus the
    received one, encoded with error feedback (Karimireddy et al. 2019, arXiv 1901.09847):

        residual += u,  payload = encode(residual),  residual -= decode(payload)

    A codec that keeps only a part p of an update would begin slowly, because the rest waits in the
    residual until that holds 1/p - 1 updates. So it begins with them: the first update is divided
    by p. In the first rounds, and as long as the codec's error would be large beside the weights,
    a finer one takes its place, and the residual waits.

    The codec is that of `OneBit`. `context.state` stores the reference (the received model) and the
    residual, float32[d] each, and the reference's last change, int8[d]. Messages of a ServerApp
    without `OneBit` are not changed.
    """
    return _onebit


def _onebit(message: Message, context: Context, call_next: Handler) -> Message:
    down = Down.of(message.content)
    if down is None:
        return call_next(message, context)
    del message.content[KEY]
    key, arrays = next(iter(message.content.array_records.items()))
    try:
        node = _receive(down, ArrayRecord({**arrays}), context)
    except PayloadError as error:
        log.warning("%s", error)
        return Message(Error(LACKS_MODEL, str(error)), reply_to=message)
    # In place: a mod around this one that clips or adds noise, such as LocalDpMod, then finds that
    # the reply has other arrays and fails. Otherwise it would pass over the update in silence.
    arrays.clear()
    arrays.update(node.tensors.join(node.reference, node.rest))
    is_trained = is_train(message)
    sent = unchanged.arrays_of(message) if down.finest else {}
    reply = call_next(message, context)
    if is_trained and reply.has_content():
        _compress(reply.content, key, node, down, context)
    unchanged.leave_out(reply, sent)
    return reply


@dataclass
class _NodeState:
    """The state of a node between messages, stored in `context.state`."""

    tensors: Tensors
    rest: ArrayRecord
    reference: Vector
    last: bytes

    @classmethod
    def read(cls, down: Down, state: RecordDict) -> _NodeState:
        """Read the state, to which the changes in `down` can be applied.

        Raises:
            PayloadError: the node does not have the version that the changes start from.
        """
        record: Any = state.config_records.get(KEY, ConfigRecord())
        start = down.version - len(down.changes)
        if (record.get("session"), record.get("version")) != (down.session, start):
            raise PayloadError(
                f"this node does not have version {start} of the model: it needs the whole model"
            )
        tensors = Tensors.from_json(str(record["tensors"]))
        reference = np.array(state.array_records[f"{KEY}.reference"]["x"].numpy())
        return cls(tensors, state.array_records[f"{KEY}.rest"], reference, record["last"])

    def write(self, down: Down, state: RecordDict) -> None:
        """Store the state for the next message."""
        state[KEY] = ConfigRecord(
            {
                "session": down.session,
                "version": down.version,
                "tensors": self.tensors.to_json(),
                "last": self.last,
            }
        )
        state[f"{KEY}.reference"] = ArrayRecord({"x": Array(self.reference)})
        state[f"{KEY}.rest"] = self.rest


def _receive(down: Down, arrays: ArrayRecord, context: Context) -> _NodeState:
    """Update the reference to the server's version."""
    if down.whole:
        if context.state.config_records.get(KEY, ConfigRecord()).get("session") != down.session:
            context.state.pop(f"{KEY}.residual", None)  # it belongs to another model
        tensors = Tensors.of(arrays)
        reference = tensors.flatten(arrays).astype(np.float32)
        node = _NodeState(tensors, tensors.rest(arrays), reference, down.last)
    else:
        node = _NodeState.read(down, context.state)
        codec = codec_of(down.specs()[1], node.tensors)
        changes = PredictiveCodec(codec, node.tensors.layout, node.last)
        for payload in down.changes:
            node.reference += changes.decode(payload)
        node.last = changes.last
        node.rest = arrays
    if checksum(node.reference) != down.checksum:
        context.state.pop(KEY, None)
        raise PayloadError("this node's model differs from the server's: it needs the whole model")
    node.write(down, context.state)
    return node


def _compress(
    content: RecordDict, key: str, node: _NodeState, down: Down, context: Context
) -> None:
    """Replace the model in a reply by the encoded update; `key` is its name in the message."""
    if key not in content.array_records:
        if len(content.array_records) != 1:
            raise ValueError(
                f"the app replied with {len(content.array_records)} ArrayRecords, of which none "
                f"has the name of the received model, {key!r}"
            )
        (key,) = content.array_records
    arrays = content.array_records[key]
    update = node.tensors.flatten(arrays) - node.reference
    if not np.isfinite(update).all():
        raise ValueError("the app replied with a model that is not finite")
    uplink, _ = down.specs()
    spec = _choose(update.astype(np.float32), node, down)
    codec, name, state = codec_of(spec, node.tensors), f"{KEY}.residual", context.state
    keeps = codec.contracts and spec == uplink  # otherwise the residual could grow, or is tiny
    draws = generator(0, str(context.node_id), down.version, 0, "flower uplink")
    if not keeps:
        pass
    elif name in state and state.array_records[name]["x"].shape == (update.size,):
        update += state.array_records[name]["x"].numpy()
    else:
        _enlarge(update, codec, node.tensors.layout, draws)
    residual = update.astype(np.float32)
    payload = encode(codec, residual, draws)
    if keeps:  # otherwise the last residual waits for the next update with this codec
        residual -= codec.decode(payload)
        state[name] = ArrayRecord({"x": Array(residual)})
    content[key] = node.tensors.rest(arrays)
    content[KEY] = up_record(key, payload, spec, update.size)


def _choose(update: Vector, node: _NodeState, down: Down) -> CodecSpec:
    """Return the codec for an update: the ServerApp's, or a finer one."""
    uplink, _ = down.specs()
    if not is_coarse(codec_of(uplink, node.tensors), node.tensors):
        return uplink
    spec = FINER if down.early else uplink
    if down.finest:
        codec, draws = codec_of(spec, node.tensors), generator(0, "trial", 0, 0, "flower uplink")
        error = update - codec.decode(encode(codec, update, draws))
        if is_too_large(error, update, node.reference, node.tensors.layout):
            return FINEST
    return spec


def _enlarge(
    update: NDArray[np.float64], codec: AnyCodec, layout: Layout, draws: np.random.Generator
) -> None:
    """Divide each tensor of an update by the part of it that the codec keeps."""
    kept = codec.decode(encode(codec, update.astype(np.float32), draws))
    for tensor in layout.slices:
        whole, part = (float(x[tensor] @ update[tensor]) for x in (update, kept))
        if part > 0:
            update[tensor] *= min(LARGEST, whole / part)
