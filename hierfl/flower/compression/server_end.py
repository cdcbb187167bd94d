"""The server's end: it encodes the arrays of requests, and decodes those of the replies."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from copy import copy
from dataclasses import dataclass
from itertools import count

import numpy as np
from flwr.app import Array, Message, RecordDict

from hierfl.errors import PayloadError
from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import (
    count_coordinates,
    list_arrays,
    narrow_floats,
    read_floats,
)
from hierfl.flower.compression.flat.compressor import CompressedRequest, ModelCompressor
from hierfl.flower.compression.payloads import Form
from hierfl.flower.compression.refusals import check_clipping, make_missing_mod_error
from hierfl.flower.compression.uplink import NO_BASE, RoundedUpdate
from hierfl.flower.compression.versions import SentArray, VersionStore, encode_whole_array
from hierfl.flower.wire import ONEBIT_RECORD_KEY, is_missing_model_reply, is_train_message

log = logging.getLogger(__name__)

MAX_KNOWN_NODES = 2**16
"""The most nodes whose versions are known; the others get whole arrays."""

SECURE_AGGREGATION_KEY = "secaggplus_configs"
"""The record of Flower's SecAgg and SecAgg+, whose mods need the plain arrays."""

_UNREADABLE_REASONS = (payloads.COMPRESSED_STYPE, "pickled")
"""In the errors of `Array.numpy` and of the older interface's `np.load` for a compressed array."""

_SESSION_COUNTER = count()
_NOTHING_HELD: dict[str, bytes] = {}


@dataclass(frozen=True)
class EncodedRequest:
    """A compressed message, with what is needed to decode the reply, however late that comes.

    Attributes:
        message: the message as it is sent.
        content: its content before the compression.
        arrays: its arrays, in the order of `list_arrays`.
        held: the versions that the node holds after this message, by their places.
        serial: the number of the message.
    """

    message: Message
    content: RecordDict
    arrays: Sequence[SentArray]
    held: dict[str, bytes]
    serial: int


@dataclass
class BitCount:
    """The bytes of arrays as they were sent, and their coordinates."""

    sent_bytes: int = 0
    coordinates: int = 0

    def add(self, content: RecordDict) -> None:
        """Count the arrays of a message."""
        for array in list_arrays(content).values():
            self.sent_bytes += len(array.data)
            self.coordinates += count_coordinates(array)

    @property
    def bits_per_coordinate(self) -> float:
        """The mean so far; 0 if nothing was sent."""
        return 8 * self.sent_bytes / max(self.coordinates, 1)


class ServerEnd:
    """Compresses each array of the messages for training and evaluation; see `NodeEnd`.

    Nodes of releases up to 0.5.0 refuse their first message, and get the flat format from then on.

    Args:
        plain_nodes: the ids of the nodes whose messages stay as they are; it may change.

    Attributes:
        down: counts the arrays of requests, without those in the flat format.
        up: counts those of the replies.
    """

    def __init__(self, plain_nodes: Container[int] = ()) -> None:
        self._plain_nodes = plain_nodes
        self.down = BitCount()
        self.up = BitCount()
        self._session = str(next(_SESSION_COUNTER))
        self._versions = VersionStore()
        # What a node holds; or, until it has answered, the serial of its latest request.
        self._held_by_node: dict[int, dict[str, bytes] | int] = {}
        self._serial = 0
        self._has_decoded = False
        self._flat = ModelCompressor("sign", "sign")
        self._flat_nodes: set[int] = set()

    @property
    def has_compressed(self) -> bool:
        """Whether any message with arrays has been compressed so far."""
        return self._serial > 0

    def describe_bits(self) -> str:
        """Return the line that tells the user what was really sent; "" if nothing was counted."""
        if not self.up.coordinates:
            return ""
        return (
            f"compression: {self.down.bits_per_coordinate:.2f} bits per coordinate to the nodes, "
            f"{self.up.bits_per_coordinate:.2f} from them"
        )

    def encode_requests(
        self, messages: Iterable[Message]
    ) -> list[EncodedRequest | CompressedRequest]:
        """Give the messages that can be compressed a new content; return a request for each.

        Raises:
            ConfigError: if the messages ask the nodes to clip their updates.
        """
        chosen = [
            message
            for message in messages
            if message.metadata.dst_node_id not in self._plain_nodes and _is_compressible(message)
        ]
        check_clipping(chosen)
        flat = [one for one in chosen if one.metadata.dst_node_id in self._flat_nodes]
        others = [one for one in chosen if one.metadata.dst_node_id not in self._flat_nodes]
        return [*self._flat.encode_requests(flat), *(self._encode_batch(others) if others else ())]

    def _encode_batch(self, messages: list[Message]) -> list[EncodedRequest]:
        held = [self._get_held(message.metadata.dst_node_id) for message in messages]
        # Nodes that get the same content and hold the same arrays share all work.
        keys = [(id(one.content), id(own)) for one, own in zip(messages, held, strict=True)]
        groups = {
            key: (list_arrays(message.content), own)
            for key, message, own in zip(keys, messages, held, strict=True)
        }
        sources: dict[tuple[object, ...], bytes] = {}
        recipients: dict[str, dict[bytes, list[tuple[int, int]]]] = defaultdict(dict)
        for key, (arrays, _) in groups.items():
            for place, array in arrays.items():
                identity = id(array.data), array.dtype, tuple(array.shape), array.stype
                if identity not in sources:
                    sources[identity] = payloads.hash_array(array)
                recipients[place].setdefault(sources[identity], []).append(key)
        results: dict[tuple[int, int], dict[str, tuple[SentArray, Array]]] = defaultdict(dict)
        latest = {}
        for place, by_source in recipients.items():
            is_common = len(by_source) == 1 and len(messages) > 1
            for source, members in by_source.items():
                versions = {key: groups[key][1].get(place) for key in members}
                original = copy(groups[members[0]][0][place])  # the strategy may change its own
                known = {version for version in versions.values() if version is not None}
                sent = self._versions.round(place, original, source, known, is_common=is_common)
                encoded = self._versions.encode(sent, {*versions.values()})
                latest[place] = sent
                for key, version in versions.items():
                    results[key][place] = sent, encoded[version]
        sizes = [sum(len(one.data) for one in arrays.values()) for arrays, _ in groups.values()]
        self._versions.finish_batch(latest, max(sizes))
        shared: dict[tuple[int, int], tuple[RecordDict, list[SentArray], dict[str, bytes]]] = {}
        interned: dict[tuple[tuple[str, bytes], ...], dict[str, bytes]] = {}
        requests = []
        for key, message in zip(keys, messages, strict=True):
            if key not in shared:
                arrays, own = groups[key]
                pairs = {place: results[key][place] for place in arrays}
                now = payloads.merge_held(own, {at: one.version for at, (one, _) in pairs.items()})
                shared[key] = (
                    self._build_content(message.content, (one for _, one in pairs.values())),
                    [one for one, _ in pairs.values()],
                    interned.setdefault(tuple(now.items()), now),
                )
            requests.append(self._start_request(message, *shared[key]))
        return requests

    def _get_held(self, node: int) -> dict[str, bytes]:
        held = self._held_by_node.get(node)
        return held if isinstance(held, dict) else _NOTHING_HELD

    def _build_content(self, content: RecordDict, arrays: Iterable[Array]) -> RecordDict:
        encoded = payloads.replace_arrays(content, arrays)
        encoded[ONEBIT_RECORD_KEY] = payloads.make_request_record(self._session)
        return encoded

    def _start_request(
        self,
        message: Message,
        encoded: RecordDict,
        arrays: Sequence[SentArray],
        held: dict[str, bytes],
    ) -> EncodedRequest:
        self._serial += 1
        request = EncodedRequest(message, message.content, arrays, held, self._serial)
        message.content = encoded
        self.down.add(encoded)
        node = message.metadata.dst_node_id
        self._held_by_node.pop(node, None)  # so that it becomes the newest entry
        self._held_by_node[node] = self._serial
        if len(self._held_by_node) > MAX_KNOWN_NODES:
            del self._held_by_node[next(iter(self._held_by_node))]
        return request

    def encode_whole_model(
        self, request: EncodedRequest | CompressedRequest
    ) -> EncodedRequest | CompressedRequest:
        """Repeat a request in a new message, for a node that has replied that it lacks arrays."""
        if isinstance(request, CompressedRequest):
            return self._flat.encode_whole_model(request)
        metadata = request.message.metadata
        node = metadata.dst_node_id
        content = payloads.replace_arrays(request.content, (one.original for one in request.arrays))
        message = Message(content, node, metadata.message_type, group_id=metadata.group_id)
        if node in self._flat_nodes:
            flat = self._flat.encode_requests([message])
            if flat:
                return self._flat.encode_whole_model(flat[0])
            return EncodedRequest(message, content, [], {}, 0)  # its first record is empty
        encoded = self._build_content(content, map(encode_whole_array, request.arrays))
        held = {place: request.held[place] for place in list_arrays(content)}
        return self._start_request(message, encoded, request.arrays, held)

    def decode_reply(self, reply: Message, request: EncodedRequest | CompressedRequest) -> bool:
        """Give a reply the content that the app has made; return False if it is malformed.

        Raises:
            ConfigError: if the node's ClientApp does not have the mod.
        """
        if isinstance(request, CompressedRequest):
            return self._flat.decode_reply(reply, request)
        node = request.message.metadata.dst_node_id
        if reply.has_error():
            reason = reply.error.reason or ""
            if is_missing_model_reply(reply):
                if payloads.LACKS_ARRAYS_REASON not in reason:
                    self._flat_nodes.add(node)
            elif not self._has_decoded and any(words in reason for words in _UNREADABLE_REASONS):
                raise make_missing_mod_error(f"node {node} cannot read a compressed model")
            return True
        if not payloads.is_compressed(reply.content):
            if is_train_message(reply) and request.arrays:
                raise make_missing_mod_error(f"node {node} replied with an uncompressed model")
            return True
        arrays = list_arrays(reply.content).values()
        try:
            limit = payloads.compute_reply_limit(one.original for one in request.arrays)
            payloads.check_coordinate_limit(arrays, limit)
            decoded = [_decode_array(array, request.arrays) for array in arrays]
        except PayloadError as error:
            log.warning("the reply of node %d is left out: %s", node, error)
            return False
        self._has_decoded = True
        self.up.add(reply.content)
        reply.content = payloads.replace_arrays(reply.content, decoded)
        del reply.content[ONEBIT_RECORD_KEY]
        if self._held_by_node.get(node) == request.serial:
            self._held_by_node[node] = request.held
        return True


def _is_compressible(message: Message) -> bool:
    """Return whether a message has plain arrays for a training or an evaluation."""
    content = message.content
    if ONEBIT_RECORD_KEY in content or SECURE_AGGREGATION_KEY in content:
        return False
    arrays = list_arrays(content).values()
    return (
        message.metadata.message_type.partition(".")[0] in ("train", "evaluate")
        and any(array.data for array in arrays)
        and sum(map(count_coordinates, arrays)) <= payloads.MAX_REQUEST_COORDINATES
    )


def _decode_array(array: Array, sent: Sequence[SentArray]) -> Array:
    """Return an array of the reply to a request with the arrays `sent`."""
    if array.stype != payloads.COMPRESSED_STYPE:
        return array
    form, reader = payloads.open_payload(array)
    if form == Form.DEFLATED:
        return payloads.inflate_array(array, reader)
    if form == Form.RETURNED:
        return copy(_get_sent_array(sent, *reader.read_fields("<i")).original)
    if form != Form.UPDATE:
        raise PayloadError(f"an array has the unknown form {form}")
    update = RoundedUpdate.read(reader, tuple(array.shape))
    values = difference = update.restore_difference(np.promote_types(array.dtype, np.float32))
    if update.kind.base != NO_BASE:
        base = _get_sent_array(sent, update.kind.base)
        start = read_floats(base.original) if update.kind.is_trained else base.restore()
        if start is None or start.shape != values.shape:
            raise PayloadError("an update does not fit its base")
        with np.errstate(over="ignore", invalid="ignore"):
            values = np.add(start, difference, dtype=difference.dtype, order="C")
            if update.kind.is_non_negative and values.min() <= 0:
                # The node has kept its values positive relative to the array that it holds.
                held = np.add(base.restore(), difference, dtype=values.dtype)  # type: ignore[arg-type]
                values = np.where(values > 0, values, held)
    if update.kind.is_non_negative:
        np.maximum(values, 0, out=values)
    if update.zeroed is not None:
        values[update.zeroed] = 0
    return Array(narrow_floats(values, array.dtype))


def _get_sent_array(sent: Sequence[SentArray], position: int) -> SentArray:
    if not 0 <= position < len(sent):
        raise PayloadError("an array refers to one that was not sent")
    return sent[position]
