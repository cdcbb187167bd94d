"""Reads and writes the values of Flower's arrays."""

from __future__ import annotations

from io import BytesIO

import numpy as np
from flwr.app import Array

FLOAT_DTYPE_NAMES = ("float16", "float32", "float64")


def read_shape_and_dtype(array: Array) -> tuple[tuple[int, ...], str]:
    """Return an array's shape and dtype; Flower's older apps have them only in a .npy header."""
    if array.dtype:
        return tuple(array.shape), array.dtype
    file = BytesIO(array.data[:4096])  # enough for the header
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
