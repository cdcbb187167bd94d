"""The form in which a node's `context.state` is compared and saved."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from hierfl.checkpoint.state import Checkpoint, bytes_to_array
from hierfl.flower.wire import ONEBIT_RECORD_KEY

SECAGG_STATE_KEY = "secaggplus_state"
"""The record in which Flower's `secaggplus_mod` and `secagg_mod` keep their keys and shares."""

_RECORD_CLASSES: dict[str, Any] = {
    "arrays": ArrayRecord,
    "config": ConfigRecord,
    "metrics": MetricRecord,
}


def _stays_in_memory(name: str) -> bool:
    """Return whether a record has secrets, or a cache that the compression fills again."""
    return name == SECAGG_STATE_KEY or name.startswith(ONEBIT_RECORD_KEY)


def _tag_numpy_scalars(value: object) -> object:
    """Return a record's value with each NumPy scalar replaced by its dtype and its number.

    The scalar's dtype must be kept, since it affects the dtype of the scalar's product with an
    array.
    """
    if isinstance(value, list):
        return [*map(_tag_numpy_scalars, value)]
    if isinstance(value, np.number | np.bool_):
        return {"scalar": [value.dtype.name, value.item()]}
    return value


@dataclass(frozen=True)
class SerializedState:
    """The records of a `context.state` that are saved to disk; by default, no records.

    Attributes:
        index: the records as JSON. Flower's protobuf has no integers beyond 64 bits, such as the
            state of a NumPy generator.
        payloads: the bytes values and the data of the arrays, which are not copied.
    """

    index: str = "[]"
    payloads: tuple[bytes, ...] = ()

    @classmethod
    def from_records(cls, state: RecordDict) -> SerializedState:
        """Serialize a state; raise TypeError if a list has a value that Flower's records refuse."""
        payloads = list[bytes]()

        def encode_value(value: object) -> object:
            if isinstance(value, Array):
                return {"array": [value.dtype, [*map(int, value.shape)], value.stype, value.data]}
            if isinstance(value, bytes):
                payloads.append(value)
                return {"payload": len(payloads) - 1}
            raise TypeError(f"a record has a value of the type {type(value).__name__}")

        records = [
            (name, kind, [(key, _tag_numpy_scalars(value)) for key, value in record.items()])
            for name, record in state.items()
            for kind, record_class in _RECORD_CLASSES.items()
            if isinstance(record, record_class) and not _stays_in_memory(name)
        ]
        index = json.dumps(records, default=encode_value)
        return cls(index, tuple(payloads))

    def to_records(self, present: RecordDict) -> RecordDict:
        """Return the saved records, together with the records of `present` that are never saved."""

        def decode_value(value: dict[str, Any]) -> object:
            if "payload" in value:
                return self.payloads[value["payload"]]
            if "scalar" in value:
                dtype, number = value["scalar"]
                return np.dtype(dtype).type(number)
            if "array" in value:
                dtype, shape, stype, data = value["array"]
                return Array(dtype, tuple(shape), stype, data)
            return value

        state = RecordDict()
        for name, kind, items in json.loads(self.index, object_hook=decode_value):
            record = state[name] = _RECORD_CLASSES[kind]()
            for key, value in items:
                if isinstance(value, list):
                    # An app may have appended a float to integers, which an assignment refuses.
                    record[key] = []
                    record[key].extend(value)
                else:
                    record[key] = value
        state.update({name: record for name, record in present.items() if _stays_in_memory(name)})
        return state

    def to_arrays(self) -> dict[str, np.ndarray]:
        """Return the arrays of a checkpoint, uint8, without copying the payloads."""
        parts = [self.index.encode(), *self.payloads]
        return {str(number): bytes_to_array(part) for number, part in enumerate(parts)}

    @classmethod
    def from_checkpoint(cls, checkpoint: Checkpoint) -> SerializedState:
        """Return the state whose `to_arrays` a checkpoint has."""
        index, *payloads = (
            checkpoint.get_bytes(str(number)) for number in range(len(checkpoint.arrays))
        )
        return cls(index.decode(), tuple(payloads))
