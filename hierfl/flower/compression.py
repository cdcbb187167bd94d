"""The server's side of compressed models: messages to nodes, their replies, and a grid of both."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from typing import Any

from flwr.app import ArrayRecord, Message, RecordDict
from flwr.serverapp import Grid

from hierfl.errors import ConfigError, PayloadError
from hierfl.flower import unchanged
from hierfl.flower.reference import Reference
from hierfl.flower.wire import (
    CLIPPING_NORM,
    KEY,
    CodecSpec,
    codec_of,
    is_train,
    lacks_model,
    take_update,
)
from hierfl.link.flower_compat import Run

log = logging.getLogger(__name__)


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
