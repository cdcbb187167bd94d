"""Converts an ArrayRecord to a flat vector, which codecs encode, and the arrays beside it.

Integers, booleans and the running statistics of batch norm are not compressed. A variance must stay
positive.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray

from hierfl.errors import PayloadError
from hierfl.flower.compression.arrays import FLOAT_DTYPE_NAMES, read_shape_and_dtype
from hierfl.numerics.layout import Layout

UNCOMPRESSED_NAME_SUFFIXES = ("running_mean", "running_var")
"""Floating-point arrays whose names end like this are not compressed."""


@dataclass(frozen=True)
class ArrayRecordSchema:
    """The arrays of a model: name, shape and dtype of each, in the record's order.

    >>> record = ArrayRecord([np.ones((2, 3), np.float32), np.array(7)])
    >>> tensors = ArrayRecordSchema.from_record(record)
    >>> tensors.layout.d, list(tensors.extract_uncompressed(record))
    (6, ['1'])
    """

    items: tuple[tuple[str, tuple[int, ...], str], ...]

    @classmethod
    def from_record(cls, record: ArrayRecord) -> ArrayRecordSchema:
        """Return the schema of a record's arrays."""
        return cls(tuple((key, *read_shape_and_dtype(array)) for key, array in record.items()))

    @cached_property
    def layout(self) -> Layout:
        """The positions of the compressed arrays in the flat vector."""
        chosen = [
            (name, shape) for name, shape, dtype in self.items if _is_compressible(name, dtype)
        ]
        return Layout(tuple(name for name, _ in chosen), tuple(shape for _, shape in chosen))

    def flatten(self, record: ArrayRecord) -> NDArray[np.float64]:
        """Return the compressed arrays of a record as one float64[d].

        Raises:
            ValueError: the record has other arrays, or other shapes.
        """
        self.check_record(record)
        flat = np.empty(self.layout.d, np.float64)
        for name, view in self.layout.views(flat).items():
            view[...] = record[name].numpy()
        return flat

    def extract_uncompressed(self, record: ArrayRecord) -> ArrayRecord:
        """Return a record's arrays that are not compressed, in the dtypes of this schema.

        A strategy's average of integers is a float64; it is rounded, see `list_fractions`.
        """
        whole = [
            (name, dtype) for name, _, dtype in self.items if not _is_compressible(name, dtype)
        ]
        return ArrayRecord(
            {name: Array(_cast_array(record[name].numpy(), dtype)) for name, dtype in whole}
        )

    def build_record(self, flat: NDArray[Any], uncompressed: ArrayRecord) -> ArrayRecord:
        """Build an ArrayRecord from the results of `flatten` and `extract_uncompressed`.

        Raises:
            PayloadError: an array is missing in `uncompressed`.
        """
        views = self.layout.views(flat)
        joined = {}
        for name, _, dtype in self.items:
            if name in views:
                joined[name] = Array(views[name].astype(dtype))
            elif name in uncompressed:
                joined[name] = uncompressed[name]
            else:
                raise PayloadError(f"the array {name!r} is missing")
        return ArrayRecord(joined)

    def check_record(self, record: ArrayRecord) -> None:
        """Raise ValueError if a record has other arrays, or other shapes."""
        ours = {name: shape for name, shape, _ in self.items}
        theirs = {name: read_shape_and_dtype(array)[0] for name, array in record.items()}
        for name in {**ours, **theirs}:
            if ours.get(name) != theirs.get(name):
                raise ValueError(
                    f"the model has {_describe_array(name, ours)}, but the app returned "
                    f"{_describe_array(name, theirs)}"
                )

    def to_json(self) -> str:
        """Serialize this description of a Flower ArrayRecord's arrays as JSON."""
        return json.dumps(self.items)

    @classmethod
    def from_json(cls, text: str) -> ArrayRecordSchema:
        """Parse a schema from the JSON that `to_json` has written."""
        return cls(tuple((name, tuple(shape), dtype) for name, shape, dtype in json.loads(text)))


def _cast_array(array: NDArray[Any], dtype: str) -> NDArray[Any]:
    if np.issubdtype(dtype, np.integer) and not np.issubdtype(array.dtype, np.integer):
        array = np.rint(array)
    return np.asarray(array, dtype)


def _is_compressible(name: str, dtype: str) -> bool:
    return dtype in FLOAT_DTYPE_NAMES and not name.endswith(UNCOMPRESSED_NAME_SUFFIXES)


def _describe_array(name: str, shapes: Mapping[str, tuple[int, ...]]) -> str:
    return f"{name!r} of shape {shapes[name]}" if name in shapes else f"no {name!r}"
