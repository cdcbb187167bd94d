"""The server's side of compressed models: its copy of the nodes' model, messages, and a grid."""

from __future__ import annotations

import json
import logging
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import count
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid

from hierfl.errors import ConfigError, PayloadError
from hierfl.flower import unchanged
from hierfl.flower.prediction import PredictiveCodec
from hierfl.flower.tensors import Tensors
from hierfl.flower.wire import (
    CLIPPING_NORM,
    FINE_ROUNDS,
    FINER,
    FINEST,
    KEY,
    CodecSpec,
    Down,
    checksum,
    codec_of,
    is_coarse,
    is_too_large,
    is_train,
    lacks_model,
    take_update,
)
from hierfl.link.flower_compat import Run
from hierfl.numerics.buffers import Vector
from hierfl.numerics.rng import generator

log = logging.getLogger(__name__)


_SESSIONS = count()


class Reference:
    """The model y of the nodes, which follows the strategy's model x by encoded changes.

        y += decode(encode(x - y))

    The error of a change is part of the next one, since x - y is the residual (EF21-P, Gruntkowska
    et al. 2023, arXiv 2209.15218). Each change is predicted from the one before, see
    `PredictiveCodec`. The first ones, and those for which the codec's error would be large beside
    the weights, have a finer codec. A node that missed changes gets the missing ones, or y
    itself if that is shorter or if they have two codecs.

    Args:
        arrays: the first model, which is also the first version of y.
        uplink: the codec of replies.
        downlink: the codec of changes.

    Attributes:
        tensors: the names, shapes and dtypes of the model's arrays.
        model: the latest x, float64[d].
        value: y, float32[d].
        rest: the arrays that are not compressed.
        version: the version of y, from 1.
        session: identifies this model among those of the process. It is the same if the ServerApp
            is run again from the beginning.

    Raises:
        ConfigError: a codec is invalid, or that of the downlink is not a contraction.
        ValueError: the model has no floating-point array.
    """

    def __init__(self, arrays: ArrayRecord, uplink: CodecSpec, downlink: CodecSpec) -> None:
        self.tensors = tensors = Tensors.of(arrays)
        if not tensors.layout.d:
            raise ValueError("the model has no floating-point array that could be compressed")
        codec_of(uplink, tensors)
        if not codec_of(downlink, tensors).contracts:
            raise ConfigError(
                "downlink",
                f"{downlink!r} is not a contraction: its error may grow without bound",
                'Choose another codec, for example "sign" or {"qsgd": {"bits": 4}}.',
            )
        self.model, self.rest = tensors.flatten(arrays), tensors.rest(arrays)
        self.value = self.model.astype(np.float32)
        self.version, self.session = 1, str(next(_SESSIONS))
        self._uplink, self._downlink = uplink, downlink
        self._payloads = deque[bytes]()  # the latest changes
        self._used = downlink  # their codec
        self._last = b""  # see `PredictiveCodec`

    def arrays(self) -> ArrayRecord:
        """Return the model of the nodes."""
        return self.tensors.join(self.value, self.rest)

    def publish(self, arrays: ArrayRecord) -> None:
        """Update the reference to a new model x."""
        x, rest = self.tensors.flatten(arrays), self.tensors.rest(arrays)
        if np.array_equal(x, self.model) and rest == self.rest:
            return
        self._payloads.append(self._encode((x - self.value).astype(np.float32)))
        self.model, self.rest = x, rest
        self.version += 1
        while sum(map(len, self._payloads)) > 4 * self.tensors.layout.d:
            self._payloads.popleft()

    def _encode(self, change: Vector) -> bytes:
        """Add an encoded change to the reference, and return its payload."""
        layout, specs = self.tensors.layout, [self._downlink]
        if is_coarse(codec_of(self._downlink, self.tensors), self.tensors):
            specs = [FINER if self.version <= FINE_ROUNDS else self._downlink, FINEST]
        for spec in specs:
            draws = generator(0, "cloud", self.version, 0, "flower downlink")
            changes = PredictiveCodec(codec_of(spec, self.tensors), layout, self._last)
            payload = changes.encode(change, draws)
            moved = changes.decode(payload)
            if not is_too_large(change - moved, change, self.value, layout):
                break
        self.value += moved
        if spec != self._used:
            self._payloads.clear()  # a message has changes of one codec
        self._last, self._used = changes.last, spec
        return payload

    def down(self, held: int | None) -> tuple[ConfigRecord, ArrayRecord]:
        """Return the record and the arrays that update a node to the current version.

        Args:
            held: the node's version; None: it has none.
        """
        lacks = len(self._payloads) + 1 if held is None else self.version - held
        is_whole = lacks > len(self._payloads)
        changes = [] if is_whole else list(self._payloads)[len(self._payloads) - lacks :]
        down = Down(
            session=self.session,
            version=self.version,
            changes=changes,
            whole=is_whole,
            last=self._last if is_whole else b"",
            checksum=checksum(self.value),
            codecs=json.dumps([self._uplink, self._used if changes else self._downlink]),
            early=self.version <= FINE_ROUNDS,
            numbers=self.tensors.layout.d if changes else 0,
            finest=True,
        )
        return ConfigRecord(vars(down)), self.arrays() if is_whole else self.rest


class Compression:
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
        self._reference: Reference | None = None
        self._held: dict[int, int] = {}
        self._asked: set[int] = set()

    def compress(self, messages: Iterable[Message]) -> list[Message]:
        """Replace the model by its change; nodes with the same version share one content.

        Raises:
            ConfigError: a codec is invalid, the nodes would get different models, or they are to
                clip their updates, whatever strategy says so.
        """
        messages = list(messages)
        asked = [message for message in messages if message.content.array_records]
        if not asked:
            return messages
        configs = [config for one in asked for config in one.content.config_records.values()]
        if any(CLIPPING_NORM in config for config in configs):
            raise too_little_noise("the differential privacy of this strategy")
        arrays = _common_model(asked)
        if self._reference is None:
            self._reference = Reference(arrays, self._codec, self._downlink)
        self._reference.publish(arrays)
        made: dict[tuple[int | None, int], RecordDict] = {}
        for message in asked:
            node, content = message.metadata.dst_node_id, message.content
            which = self._held.get(node), id(content)
            if which not in made:
                down, rest = self._reference.down(self._held.get(node))
                key = next(iter(content.array_records))
                made[which] = RecordDict({**content, key: rest, KEY: down})
            message.content = made[which]
            self._asked.add(node)
        return messages

    def decompress(self, replies: Iterable[Message]) -> list[Message]:
        """Replace the updates in replies by whole models; leave out malformed replies.

        Raises:
            ConfigError: a node's ClientApp does not have the mod.
        """
        asked, self._asked = self._asked, set()
        for node in asked:  # the version of a node that does not reply is unknown
            self._held.pop(node, None)
        whole = []
        for reply in replies:
            node = reply.metadata.src_node_id
            if self._reference is not None and node in asked and not reply.has_error():
                self._held[node] = self._reference.version
                if not is_train(reply):
                    if reply.content.array_records:
                        unchanged.put_back(reply, self._reference.arrays())
                elif not self._decode(reply, self._reference):
                    continue
            whole.append(reply)
        return whole

    def _decode(self, reply: Message, reference: Reference) -> bool:
        """Replace an update by the whole model; return False if it is malformed."""
        node, content = reply.metadata.src_node_id, reply.content
        update = take_update(content, self._codec)
        if update is None:
            raise ConfigError(
                "ClientApp",
                f"node {node} replied with an uncompressed model",
                "Add the mod to client_app.py: ClientApp(mods=[hierfl.flower.onebit()]).",
            )
        key, payload, spec = update
        try:
            change = codec_of(spec, reference.tensors).decode(payload)
            rest = content.array_records[key]
            content[key] = reference.tensors.join(reference.model + change, rest)
        except (PayloadError, KeyError, ValueError) as error:
            log.warning("the reply of node %d is left out: %s", node, error)
            return False
        return True


def too_little_noise(kind: str) -> ConfigError:
    """Return the error for differential privacy that relies on the length of nodes' updates."""
    return ConfigError(
        "OneBit",
        f"the noise of {kind} would be too small: nodes clip their updates, but error feedback "
        "makes them longer again",
        "Let the server clip (DifferentialPrivacyServerSide...), without the mod for clipping.",
    )


def _common_model(messages: Sequence[Message]) -> ArrayRecord:
    """Return the model that all messages have.

    Raises:
        ConfigError: if they have different ones.
    """
    models = [next(iter(message.content.array_records.values())) for message in messages]
    first = models[0]
    if any(model is not first and model != first for model in models):
        raise ConfigError(
            "OneBit",
            "the strategy sends different models to the nodes in one round",
            "Changes are encoded for all nodes together. Run this strategy without OneBit.",
        )
    return first


class CompressedGrid(Grid):
    """A grid with compressed models, of which the strategy that uses it sees nothing.

    A node that has lost its state gets the message again, with the whole model.

    Args:
        grid: sends the messages.
        compression: encodes and decodes them.
    """

    def __init__(self, grid: Grid, compression: Compression) -> None:
        self._grid = grid
        self._compression = compression

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        messages = list(messages)
        contents = [message.content for message in messages]
        replies = self._exchange(messages, timeout)
        lacking = {reply.metadata.src_node_id for reply in replies if lacks_model(reply)}
        again = []
        for message, content in zip(messages, contents, strict=True):
            asked = message.metadata
            if asked.dst_node_id in lacking:
                node, kind = asked.dst_node_id, asked.message_type
                again.append(Message(content, node, kind, group_id=asked.group_id))
        if again:
            replies = [reply for reply in replies if not lacks_model(reply)]
            replies += self._exchange(again, timeout)
            replies.sort(key=lambda reply: reply.metadata.src_node_id)
        return replies

    def _exchange(self, messages: Iterable[Message], timeout: float | None) -> list[Message]:
        sent = self._compression.compress(messages)
        return self._compression.decompress(self._grid.send_and_receive(sent, timeout=timeout))

    # -- as without compression ------------------------------------------------------------------

    def set_run(self, run: Run) -> None:
        self._grid.set_run(run)

    @property
    def run(self) -> Run:
        return self._grid.run

    def create_message(self, *arguments: Any, **options: Any) -> Message:
        return self._grid.create_message(*arguments, **options)

    def get_node_ids(self) -> Iterable[int]:
        return self._grid.get_node_ids()

    def get_nodes(self) -> Iterable[Any]:
        return self._grid.get_nodes()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages as they are, without compression."""
        return self._grid.push_messages(messages)

    def pull_messages(self, *ids: Any, **named: Any) -> Iterable[Message]:
        """Return replies; the arguments depend on Flower's version."""
        return self._grid.pull_messages(*ids, **named)
