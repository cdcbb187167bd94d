"""The model as a flat float32 vector: serialization and hash."""

from __future__ import annotations

import hashlib

import numpy as np

from hierfl.errors import PayloadError
from hierfl.numerics.accelerator import is_finite

F32 = np.dtype("<f4")


def to_bytes(vector: np.ndarray) -> bytes:
    """Serialize float32[n] as little-endian bytes."""
    return vector.astype(F32, copy=False).tobytes()


def from_bytes(data: bytes, size: int) -> np.ndarray:
    """Return a new float32[size] from little-endian bytes.

    Raises:
        PayloadError: if the number of bytes is wrong.
    """
    return _view(data, size).astype(np.float32)


def whole_from_bytes(data: bytes, size: int) -> np.ndarray:
    """Return a whole model or ballot, float32[size], read-only: the bytes are not copied.

    Raises:
        PayloadError: if the number of bytes is wrong, or a value is not finite.
    """
    values = _view(data, size)
    if not is_finite(values):
        raise PayloadError("a vector with values that are not finite")
    return values


def _view(data: bytes, size: int) -> np.ndarray:
    if len(data) != 4 * size:
        raise PayloadError(f"{len(data)} bytes where {4 * size} were expected")
    return np.frombuffer(data, F32).astype(np.float32, copy=False)


def still_finite(buffers: np.ndarray, before: np.ndarray) -> bool:
    """Return whether all values of `buffers` that were finite in `before` still are.

    Other values may be infinite, for example in an attention mask.
    """
    return bool((np.isfinite(buffers) | ~np.isfinite(before)).all())


def model_hash(base: np.ndarray) -> str:
    """Return the SHA-256, in hex, of a base's little-endian float32 vector."""
    return hashlib.sha256(base.astype(F32, copy=False).data).hexdigest()
