"""Sends an edge each array once, although the instructions with it come in several bundles."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from itertools import count
from typing import Any

from flwr.app import Array, Message, RecordDict

from hierfl.flower.compression.arrays import list_arrays
from hierfl.flower.edges.bundle import ARRAYS_KEY, BUNDLE_KEY

MAX_HELD_MODELS = 8
"""An edge holds the latest model of each client, but only so many different ones."""


class SentArrays:
    """The parent's list of the arrays that one edge holds. Only the parent changes the list."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}  # by the values of the arrays
        self._models: dict[int, frozenset[Hashable]] = {}  # by node id, the newest last
        self._serial = count()

    def omit_held_arrays(self, content: RecordDict, messages: Iterable[Message]) -> None:
        """Take the arrays that the edge holds out of the bundle of some messages."""
        arrays = content.array_records[ARRAYS_KEY]
        head = content.config_records[BUNDLE_KEY]
        head["keys"] = keys = list(arrays)
        held = set(self._numbers)  # a first bundle must be whole, for edges that hold nothing
        numbers = []
        for key in keys:
            value = _freeze_array(arrays[key])
            if value in held:
                del arrays[key]
            elif value not in self._numbers:
                self._numbers[value] = next(self._serial)
            numbers.append(self._numbers[value])
        head["numbers"] = numbers
        kept = self._update_models(messages)
        head["forget"] = [
            self._numbers.pop(frozen_array)
            for frozen_array in list(self._numbers)
            if frozen_array not in kept
        ]

    def _update_models(self, messages: Iterable[Message]) -> set[Hashable]:
        """Note the clients' latest models, and return the arrays that the edge is to keep."""
        for message in messages:
            if model := frozenset(map(_freeze_array, list_arrays(message.content).values())):
                self._models.pop(message.metadata.dst_node_id, None)
                self._models[message.metadata.dst_node_id] = model
        newest = {*list(dict.fromkeys(reversed(self._models.values())))[:MAX_HELD_MODELS]}
        self._models = {node: model for node, model in self._models.items() if model in newest}
        return {value for model in newest for value in model}


class HeldArrays:
    """The arrays that an edge holds for its parent's `SentArrays`."""

    def __init__(self) -> None:
        self._arrays: dict[int, Array] = {}

    def restore_held_arrays(self, content: RecordDict) -> None:
        """Put the omitted arrays back into a bundle, and keep the new ones."""
        arrays = content.array_records[ARRAYS_KEY]
        head: Any = content[BUNDLE_KEY]
        for key, number in zip(head.get("keys", ()), head.get("numbers", ()), strict=True):
            if key in arrays:
                self._arrays[number] = arrays[key]
            else:
                arrays[key] = self._arrays[number]
        for number in head.get("forget", ()):
            del self._arrays[number]


def _freeze_array(array: Array) -> Hashable:
    return array.dtype, tuple(array.shape), array.stype, array.data
