"""Counts the payload that an app's messages would have without compression and without votes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Sequence
from contextlib import suppress

import numpy as np
from flwr.app import Array, Message

from hierfl.apps.sizes import count_config_bytes
from hierfl.config import Tree
from hierfl.errors import PayloadError
from hierfl.flower.compression import payloads
from hierfl.flower.compression.arrays import list_arrays
from hierfl.flower.edges import bundle
from hierfl.flower.link.app_messages import is_train_message
from hierfl.flower.wire import is_missing_model_reply
from hierfl.link.traffic import TrafficDirection, TrafficLedger
from hierfl.telemetry.tier_traffic import TierTraffic

NPY_HEADER_BYTES = 128
"""What NumPy puts before the values of an array, unless it has dozens of axes."""


class PlainTraffic:
    """What the links to a parent's children would carry if the app ran as it is."""

    def __init__(self) -> None:
        self._training = TrafficLedger()
        self._others = TrafficLedger()
        self._request_bytes: dict[str, int] = {}  # of the last message to each child
        self._averages: dict[str, bool] = {}  # whether the last bundle has asked an edge for a mean

    def add_message(self, child: str, direction: TrafficDirection, message: Message) -> None:
        """Count a message to a child ("down") or its reply ("up"), in the form that travels."""
        ledger = self._training if is_train_message(message) else self._others
        if is_missing_model_reply(message):  # only compression sends the message a second time
            ledger.add_bytes(child, "down", payload=-self._request_bytes.pop(child, 0), message=0)
        if not message.has_content():
            return
        size = count_config_bytes(message.content)
        if not bundle.is_bundle(message):
            size += _count_message_arrays(message)
        elif direction == "down":
            self._averages[child] = "weight" in message.content[bundle.BUNDLE_KEY]
            requests = bundle.unpack_requests(message.content)
            size += _count_bundle_arrays(requests, has_one_model=True)
        else:
            with suppress(PayloadError):  # the `RelayGrid` logs it
                replies = [*bundle.unpack_replies(message.content).values()]
                is_mean = self._averages.get(child, False)
                size += _count_bundle_arrays(replies, has_one_model=is_mean)
        if direction == "down":
            self._request_bytes[child] = size
        ledger.add(child, direction, payload=size, message=0)

    def count_by_link(self, tree: Tree, rounds: int = 1) -> dict[str, int]:
        """Return the bytes by link, such as `device_up`.

        Args:
            tree: the federation's nodes.
            rounds: how often the children train in a round of the ServerApp; the app without hierfl
                would train once.
        """
        counts = Counter(TierTraffic.from_ledger(self._others, tree).count_by_link("payload"))
        training = TierTraffic.from_ledger(self._training, tree).count_by_link("payload")
        counts.update({link: size // rounds for link, size in training.items()})
        return dict(counts)


def _count_message_arrays(message: Message) -> int:
    arrays = [*list_arrays(message.content).values()]
    if not is_train_message(message):  # see `omit_unchanged_arrays`
        arrays = [array for array in arrays if not _is_returned(array)]
    return sum(map(_count_uncompressed_bytes, arrays))


def _count_bundle_arrays(messages: Sequence[Message], *, has_one_model: bool) -> int:
    """Return the bytes of the distinct arrays in some messages.

    One model is compressed in several ways if the devices hold different versions of the model.
    With `has_one_model`, the compressed forms of an array count once.
    """
    sizes: dict[Hashable, int] = {}
    contents = {
        id(message.content): message.content for message in messages if message.has_content()
    }
    for content in contents.values():
        counts_once = has_one_model and payloads.is_compressed(content)
        for place, array in list_arrays(content).items():
            # The equal arrays of a bundle share their bytes, so none needs to be read.
            key = place if counts_once else id(array.data)
            sizes[key] = _count_uncompressed_bytes(array)
    return sum(sizes.values())


def _is_returned(array: Array) -> bool:
    form = bytes([payloads.Form.RETURNED])
    return array.stype == payloads.COMPRESSED_STYPE and array.data[:1] == form


def _count_uncompressed_bytes(array: Array) -> int:
    if array.stype != payloads.COMPRESSED_STYPE:
        return len(array.data)
    if size := payloads.read_inflated_size(array):
        return size
    try:
        element_bytes = np.dtype(array.dtype).itemsize
    except (TypeError, ValueError, SyntaxError):  # the app has a format of its own
        return len(array.data)
    return NPY_HEADER_BYTES + element_bytes * abs(math.prod(array.shape))
