"""Encodes the changes of a model, each relative to a prediction from the last one."""

from __future__ import annotations

import numpy as np

from hierfl.codecs import AnyCodec, encode
from hierfl.codecs.payload_checks import FLOAT
from hierfl.errors import PayloadError
from hierfl.numerics.buffers import Vector
from hierfl.numerics.layout import Layout


class PredictiveCodec:
    """Encodes a model's changes with linear prediction, as in differential pulse-code modulation.

    A tensor's change x is predicted as a multiple of its last decoded change m:

        b = <x, m> / <m, m>, rounded down to one of 0, 1/256, ... 255/256
        payload = b, encode(x - b m)
        decoded = b m + decode(encode(x - b m))

    `||x - b m|| <= ||x||`, so this is a contraction if the codec is one. Successive changes are
    similar if the server has momentum, as FedAdam (Adikari and Draper 2021, arXiv 2108.07827).

    Payload: b of each tensor as a byte, then the codec's payload.

    Args:
        codec: encodes the prediction error.
        layout: the layout of the changes.
        last_change: the last change, from `last_change` of another instance; b"": there was none.

    Attributes:
        last_change: the last decoded change: a float32 scale per tensor, then an int8 per
            coordinate.

    >>> from hierfl.codecs import make_codec
    >>> layout = Layout(("w",), ((2,),))
    >>> coder = PredictiveCodec(make_codec("sign", layout), layout)
    >>> x, draws = np.array([4, -1], np.float32), np.random.default_rng(1)
    >>> [coder.decode(coder.encode(x, draws)).round(1).tolist() for _ in range(2)]
    [[2.5, -2.5], [4.0, -1.0]]
    """

    def __init__(self, codec: AnyCodec, layout: Layout, last_change: bytes = b"") -> None:
        self._codec = codec
        self._layout = layout
        self.last_change = last_change

    def encode(self, change: Vector, rng: np.random.Generator) -> bytes:
        """Return the payload of a change, float32[d].

        Raises:
            PayloadError: if the change is not finite.
        """
        factors = self._fit_prediction_factors(change)
        return factors.tobytes() + encode(self._codec, change - self._predict_change(factors), rng)

    def decode(self, payload: bytes) -> Vector:
        """Return a change, float32[d], and use it for the next prediction.

        Raises:
            PayloadError: if the payload is malformed.
        """
        tensors = len(self._layout.names)
        change = self._predict_change(np.frombuffer(payload[:tensors], np.uint8))
        change += self._codec.decode(payload[tensors:])
        self.last_change = self._pack_last_change(change)
        return change

    def _fit_prediction_factors(self, change: Vector) -> np.ndarray:
        scales, levels = self._unpack_last_change()
        factors = np.zeros(len(scales), np.uint8)
        for i, tensor in enumerate(self._layout.slices):
            last = levels[tensor].astype(np.float32)
            square = float(scales[i]) * float(last @ last)
            if square > 0:
                with np.errstate(invalid="ignore"):  # the codec refuses what is not finite
                    factors[i] = np.clip(256 * float(change[tensor] @ last) / square, 0, 255)
        return factors

    def _predict_change(self, factors: np.ndarray) -> Vector:
        scales, levels = self._unpack_last_change()
        if len(factors) != len(scales):
            raise PayloadError("a change that is too short")
        predicted = levels.astype(np.float32)
        for tensor, scale, factor in zip(self._layout.slices, scales, factors, strict=True):
            predicted[tensor] *= scale * np.float32(factor / 256)
        return predicted

    def _pack_last_change(self, change: Vector) -> bytes:
        """Round a change to int8; all machines get the same bits."""
        scales = np.zeros(len(self._layout.names), FLOAT)
        levels = np.zeros(self._layout.d, np.int8)
        for i, tensor in enumerate(self._layout.slices):
            scales[i] = np.abs(change[tensor]).max(initial=0) / np.float32(127)
            if scales[i] > 0:
                levels[tensor] = np.clip(np.rint(change[tensor] / scales[i]), -127, 127)
        return scales.tobytes() + levels.tobytes()

    def _unpack_last_change(self) -> tuple[np.ndarray, np.ndarray]:
        head = 4 * len(self._layout.names)
        d = self._layout.d
        last = self.last_change or bytes(head + d)
        if len(last) != head + d:
            raise PayloadError(f"a last change of {len(last)} bytes, not {head + d}")
        scales = np.frombuffer(last, FLOAT, len(self._layout.names))
        return scales, np.frombuffer(last, np.int8, offset=head)
