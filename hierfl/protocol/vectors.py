"""The model as a flat float32 vector: serialization and hash."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable
from contextlib import suppress

import numpy as np

from hierfl.errors import PayloadError
from hierfl.numerics.accelerator import is_finite

FLOAT32_LE = np.dtype("<f4")

MIN_THREADED_HASH_COORDINATES = 1 << 18
"""The fewest coordinates that are hashed in a thread; a smaller model would gain too little."""


def vector_to_bytes(vector: np.ndarray) -> bytes:
    """Serialize float32[n] as little-endian bytes."""
    return vector.astype(FLOAT32_LE, copy=False).tobytes()


def vector_from_bytes(data: bytes, size: int) -> np.ndarray:
    """Return a new float32[size] from little-endian bytes.

    Raises:
        PayloadError: if the number of bytes is wrong.
    """
    return _view_as_float32(data, size).astype(np.float32)


def view_finite_vector(data: bytes, size: int) -> np.ndarray:
    """Return a whole model or ballot, float32[size], read-only: the bytes are not copied.

    Raises:
        PayloadError: if the number of bytes is wrong, or a value is not finite.
    """
    values = _view_as_float32(data, size)
    if not is_finite(values):
        raise PayloadError("a vector with values that are not finite")
    return values


def _view_as_float32(data: bytes, size: int) -> np.ndarray:
    if len(data) != 4 * size:
        raise PayloadError(f"{len(data)} bytes where {4 * size} were expected")
    return np.frombuffer(data, FLOAT32_LE).astype(np.float32, copy=False)


def is_still_finite(buffers: np.ndarray, before: np.ndarray) -> bool:
    """Return whether all values of `buffers` that were finite in `before` still are.

    Other values may be infinite, for example in an attention mask.
    """
    return bool((np.isfinite(buffers) | ~np.isfinite(before)).all())


def hash_model(base: np.ndarray) -> str:
    """Return the SHA-256, in hex, of a flat model as little-endian float32."""
    return hashlib.sha256(base.astype(FLOAT32_LE, copy=False).data).hexdigest()


def hash_model_during(base: np.ndarray, work: Callable[[], None]) -> str:
    """Call `work`, and return the `hash_model` of `base`, which `work` must not change.

    A large model is hashed meanwhile in a thread, which has ended when this returns or raises.
    """
    hashes: list[str] = []
    thread = threading.Thread(target=lambda: hashes.append(hash_model(base)), name="hash")
    if base.size >= MIN_THREADED_HASH_COORDINATES:
        with suppress(RuntimeError):  # the process may have no more threads
            thread.start()
    try:
        work()
    finally:
        if thread.is_alive():
            thread.join()
    return hashes[0] if hashes else hash_model(base)
