"""Vectors in the host's memory, as NumPy arrays, or on an accelerator, such as a GPU.

Devices' steps of built-in algorithms work with both kinds of vectors. These steps use arithmetic
operators, which round identically, and the functions of this module. The class of vectors on an
accelerator is `hierfl.learning.runtime.compute_device.GpuVector`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Protocol

import numpy as np

from hierfl.numerics.buffers import PackedBits, Vector, iter_blocks

CACHE_BLOCK_COORDINATES = 1 << 16
"""The blocks of a few float32 vectors with this size fit into a CPU's L2 cache together."""


class AcceleratorVector(Protocol):
    """A float32 vector in the memory of an accelerator."""

    def packed_signs(self, thresholds: Vector) -> PackedBits:
        """Return one bit per value, 1 if below its threshold; only the bits go to the host."""

    def is_finite(self) -> bool:
        """Return whether all values are finite."""

    def sum_float64(self, axis: int | None) -> np.ndarray:
        """Return the sum along `axis`, or of all values, as a float64 array on the host."""

    def copy_from_host(self, array: np.ndarray) -> np.ndarray:
        """Return a copy of a host array in the memory of this vector's accelerator."""

    def to_host(self) -> np.ndarray:
        """Return a copy in the host's memory."""


def iter_cache_blocks(vector: np.ndarray) -> Iterator[slice]:
    """Yield the slices in which to apply several element-wise operations to a vector.

    On the host, each operation then finds the result of the last one in the cache, and needs no
    temporary whole vector. An accelerator gets a single slice. Slices begin at multiples of 8.
    """
    d = len(vector)
    return iter_blocks(d, CACHE_BLOCK_COORDINATES if isinstance(vector, np.ndarray) else d)


def is_finite(values: Vector | AcceleratorVector) -> bool:
    """Return whether all values are finite."""
    if not isinstance(values, np.ndarray):
        return values.is_finite()
    # One pass is usually enough. Only a sum of squares that overflows needs the second test.
    return has_finite_norm(values) or bool(np.isfinite(values).all())


def has_finite_norm(values: Vector) -> bool:
    """Return whether the sum of squares is finite in float32, so that the norm is below 1.8e19."""
    if isinstance(values, np.ndarray):
        return math.isfinite(np.vdot(values, values))  # unlike `@`, it does not warn of an overflow
    return math.isfinite(values @ values)


def clip_norm(values: Vector, limit: float) -> None:
    """Scale a vector in place so that its norm is at most `limit`, unless its norm is not finite.

    >>> vector = np.array([3, 4], np.float32)
    >>> clip_norm(vector, 1.0)
    >>> vector
    array([0.6, 0.8], dtype=float32)
    """
    with np.errstate(over="ignore", invalid="ignore"):
        norm = math.sqrt(float(values @ values))
    if limit < norm < math.inf:
        values *= np.float32(limit / norm)


def sum_float64(values: Vector | AcceleratorVector, axis: int | None = None) -> np.ndarray:
    """Return the sum along an axis, or of all values, as a float64 host array."""
    if not isinstance(values, np.ndarray):
        return values.sum_float64(axis)
    return np.asarray(values.sum(axis, dtype=np.float64))


def to_host(vector: np.ndarray | AcceleratorVector) -> np.ndarray:
    """Return a vector in the host's memory; a host array is not copied."""
    return vector if isinstance(vector, np.ndarray) else vector.to_host()


def move_to_device_of(
    reference: np.ndarray | AcceleratorVector, vector: np.ndarray | AcceleratorVector
) -> np.ndarray:
    """Return a vector on the same device (CPU or accelerator) as `reference`; copy if needed."""
    if isinstance(reference, np.ndarray):
        return to_host(vector)
    return reference.copy_from_host(vector) if isinstance(vector, np.ndarray) else vector  # type: ignore[return-value]
