"""The vectors of a model that may be statistics of a batch norm, and so are also sent as float32.

A compressed variance can become negative, and the model then predicts NaN. Arrays often have no
names, so the rule looks at the first model: a vector without negative values that is not all zero
may be a variance, and each vector of its length may be its mean. The largest array never counts as
such a vector.

These vectors stay in the compressed payload, too, which always has the whole layout.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hierfl.errors import PayloadError
from hierfl.flower.compression.flat.tensors import UNCOMPRESSED_NAME_SUFFIXES, ArrayRecordSchema
from hierfl.numerics.layout import Layout


def find_exact_vectors(tensors: ArrayRecordSchema, flat: NDArray[Any]) -> list[str]:
    """Return the names of the vectors that may be statistics in a model, float[d]."""
    if any(name.endswith(UNCOMPRESSED_NAME_SUFFIXES) for name, *_ in tensors.items):
        return []  # its statistics are known, and are not in `flat`
    arrays = tensors.layout.views(flat)
    largest = max(array.size for array in arrays.values())
    vectors = {
        name: array
        for name, array in arrays.items()
        if array.squeeze().ndim <= 1 and array.size < largest
    }
    lengths = {vector.size for vector in vectors.values() if vector.any() and vector.min() >= 0}
    return [name for name, vector in vectors.items() if vector.size in lengths]


def encode_exact_vectors(layout: Layout, names: Sequence[str], flat: NDArray[Any]) -> bytes:
    """Return the named vectors of a model, float[d], as little-endian float32."""
    arrays = layout.views(flat)
    return b"".join(arrays[name].astype("<f4").tobytes() for name in names)


def insert_exact_vectors(
    layout: Layout, names: Sequence[str], flat: NDArray[Any], data: bytes
) -> NDArray[Any]:
    """Return a model, float[d], with the vectors in `data`, if any; `flat` is not changed.

    Raises:
        PayloadError: if `data` does not have these vectors, or they are not finite.
    """
    if not data:
        return flat
    result = flat.copy()
    arrays = layout.views(result)
    sizes = [arrays[name].size for name in names]
    if not isinstance(data, bytes) or len(data) != 4 * sum(sizes):
        raise PayloadError("the uncompressed vectors do not fit the model")
    values = np.frombuffer(data, "<f4")
    if not np.isfinite(values).all():
        raise PayloadError("the uncompressed vectors are not finite")
    for name, vector in zip(names, np.split(values, np.cumsum(sizes)[:-1]), strict=True):
        arrays[name].flat[:] = vector
    return result
