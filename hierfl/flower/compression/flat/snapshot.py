"""A whole model in 8 bits per coordinate, for nodes that have missed too many of its changes."""

from __future__ import annotations

import numpy as np

from hierfl.codecs import AnyCodec, encode, make_codec
from hierfl.errors import PayloadError
from hierfl.numerics.buffers import Vector
from hierfl.numerics.layout import Layout

MIN_QUANTIZED_SIZE = 256
"""Smaller tensors stay float32: they cost little, and their values often differ in scale."""


class SnapshotCodec:
    """Encodes a model with QSGD, tensor by tensor, so that no two tensors share a scale.

    Attributes:
        size: the bytes of a snapshot.
    """

    def __init__(self, layout: Layout) -> None:
        tensors = [tensor for tensor in layout.slices if tensor.stop > tensor.start]
        self._codecs = [
            (tensor, _make_tensor_codec(tensor.stop - tensor.start)) for tensor in tensors
        ]
        self.size = sum(codec.sizes().most for _, codec in self._codecs)

    def encode(self, model: Vector, rng: np.random.Generator) -> bytes:
        """Return the snapshot of a model, float32[d]; its rounding is unbiased."""
        return b"".join(encode(codec, model[tensor], rng) for tensor, codec in self._codecs)

    def decode(self, payload: bytes) -> Vector:
        """Return the model, float32[d]; raise PayloadError if the snapshot is malformed."""
        if len(payload) != self.size:
            raise PayloadError(f"a snapshot of {len(payload)} bytes, not {self.size}")
        rest = memoryview(payload)
        tensors = []
        for _, codec in self._codecs:
            size = codec.sizes().most
            tensors.append(codec.decode(rest[:size]))
            rest = rest[size:]
        return np.concatenate(tensors)


def _make_tensor_codec(size: int) -> AnyCodec:
    layout = Layout(("tensor",), ((size,),))
    if size < MIN_QUANTIZED_SIZE:
        return make_codec("float32", layout)
    return make_codec("qsgd", layout, bits=8)
