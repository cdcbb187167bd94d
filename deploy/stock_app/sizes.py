"""Sizes of the models in an app's messages, in numbers and in bytes."""

from __future__ import annotations

import math
from io import BytesIO
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from hierfl.flower import wire

FLOATS = {"float16": 2, "bfloat16": 2, "float32": 4, "float64": 8}
"""The size of a number in bytes."""


def numbers(content: RecordDict) -> int:
    """Return how many numbers the arrays of a message have."""
    records = content.array_records.values()
    return sum(math.prod(_form(array)[0]) for record in records for array in record.values())


def as_float32(content: RecordDict) -> int:
    """Return the payload that a message would have if all its numbers were float32, in bytes.

    Integers, texts and an app's own bytes count as they are, a compressed model as a whole one.
    """
    total = 0
    for name, record in content.items():
        if isinstance(record, ArrayRecord):
            total += sum(map(_array, record.values()))
        elif isinstance(record, ConfigRecord):
            total += wire.as_float32(record) if name == wire.KEY else _bytes(record)
    return total


def _array(array: Array) -> int:
    shape, dtype = _form(array)
    return len(array.data) + (4 - FLOATS.get(dtype, 4)) * math.prod(shape)


def _form(array: Array) -> tuple[tuple[int, ...], str]:
    """Return the shape and dtype of an array; of Flower's older apps, it is a file of NumPy."""
    if array.dtype:
        return tuple(array.shape), array.dtype
    file = BytesIO(array.data[:4096])  # a header is shorter
    try:
        version = np.lib.format.read_magic(file)
        read = (
            np.lib.format.read_array_header_1_0
            if version == (1, 0)
            else np.lib.format.read_array_header_2_0
        )
        shape, _, dtype = read(file)
    except ValueError:  # the app has a format of its own
        return (0,), ""
    return shape, dtype.name


def _bytes(record: ConfigRecord) -> int:
    values: list[Any] = [
        one for value in record.values() for one in (value if isinstance(value, list) else [value])
    ]
    return sum(len(value) for value in values if isinstance(value, bytes))
