"""Sizes of the models in an app's messages, in numbers and in bytes."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from flwr.app import Array, ConfigRecord, RecordDict

from hierfl.flower import wire
from hierfl.flower.compression.arrays import read_shape_and_dtype
from hierfl.flower.compression.flat.records import count_float32_bytes
from hierfl.flower.compression.payloads import COMPRESSED_STYPE, read_inflated_size

BYTES_BY_FLOAT_DTYPE = {"float16": 2, "bfloat16": 2, "float32": 4, "float64": 8}
"""The bytes per element of each floating-point dtype."""


def count_array_elements(content: RecordDict) -> int:
    """Return the total number of elements in all arrays of a message's content."""
    records = content.array_records.values()
    return sum(
        math.prod(read_shape_and_dtype(array)[0]) for record in records for array in record.values()
    )


def compute_float32_payload(content: RecordDict) -> int:
    """Return the payload that a message would have if all its numbers were float32, in bytes.

    Integers, strings and an app's own bytes count with their actual size. A compressed model
    counts as the uncompressed float32 model.
    """
    arrays = (array for record in content.array_records.values() for array in record.values())
    return sum(map(_compute_array_float32_bytes, arrays)) + count_config_bytes(content)


def count_config_bytes(content: RecordDict) -> int:
    """Return the payload in a message's ConfigRecords; a compressed model counts as float32."""
    total = 0
    for name, record in content.config_records.items():
        if name.endswith(wire.ONEBIT_RECORD_KEY):  # a bundle puts a number before it
            total += count_float32_bytes(record)
        else:
            total += _count_raw_bytes(record)
    return total


def _compute_array_float32_bytes(array: Array) -> int:
    shape, dtype = read_shape_and_dtype(array)
    inflated = read_inflated_size(array)
    if array.stype == COMPRESSED_STYPE and not inflated:
        return _count_float32_element_bytes(dtype) * math.prod(shape)
    size = inflated or len(array.data)
    return size + (4 - BYTES_BY_FLOAT_DTYPE.get(dtype, 4)) * math.prod(shape)


def _count_float32_element_bytes(dtype: str) -> int:
    try:
        return 4 if dtype in BYTES_BY_FLOAT_DTYPE else np.dtype(dtype).itemsize
    except (TypeError, ValueError, SyntaxError):  # the app has a format of its own
        return 0


def _count_raw_bytes(record: ConfigRecord) -> int:
    values: list[Any] = [
        scalar
        for value in record.values()
        for scalar in (value if isinstance(value, list) else [value])
    ]
    return sum(len(value) for value in values if isinstance(value, bytes))
