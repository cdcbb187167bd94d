"""Reference: the server's copy of the model that the nodes have, with its versions."""

from __future__ import annotations

import json
from collections import deque
from itertools import count

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord

from hierfl.errors import ConfigError
from hierfl.flower.prediction import PredictiveCodec
from hierfl.flower.tensors import Tensors
from hierfl.flower.wire import (
    FINE_ROUNDS,
    FINER,
    FINEST,
    CodecSpec,
    Down,
    checksum,
    codec_of,
    is_coarse,
    is_too_large,
)
from hierfl.numerics.buffers import Vector
from hierfl.numerics.rng import generator

_SESSIONS = count()


class Reference:
    """The model y of the nodes, which follows the strategy's model x by encoded changes.

        y += decode(encode(x - y))

    The error of a change is part of the next one, since x - y is the residual (EF21-P, Gruntkowska
    et al. 2023, arXiv 2209.15218). Each change is predicted from the one before, see
    `PredictiveCodec`. The first ones, and those for which the codec's error would be large beside
    the weights, have a finer codec. A node that missed changes gets the missing ones, or y
    itself if that is shorter or if they have two codecs.

    Args:
        arrays: the first model, which is also the first version of y.
        uplink: the codec of replies.
        downlink: the codec of changes.

    Attributes:
        tensors: the names, shapes and dtypes of the model's arrays.
        model: the latest x, float64[d].
        value: y, float32[d].
        rest: the arrays that are not compressed.
        version: the version of y, from 1.
        session: identifies this model among those of the process. It is the same if the ServerApp
            is run again from the beginning.

    Raises:
        ConfigError: a codec is invalid, or that of the downlink is not a contraction.
        ValueError: the model has no floating-point array.
    """

    def __init__(self, arrays: ArrayRecord, uplink: CodecSpec, downlink: CodecSpec) -> None:
        self.tensors = tensors = Tensors.of(arrays)
        if not tensors.layout.d:
            raise ValueError("the model has no floating-point array that could be compressed")
        codec_of(uplink, tensors)
        if not codec_of(downlink, tensors).contracts:
            raise ConfigError(
                "downlink",
                f"{downlink!r} is not a contraction: its error may grow without bound",
                'Choose another codec, for example "sign" or {"qsgd": {"bits": 4}}.',
            )
        self.model, self.rest = tensors.flatten(arrays), tensors.rest(arrays)
        self.value = self.model.astype(np.float32)
        self.version, self.session = 1, str(next(_SESSIONS))
        self._uplink, self._downlink = uplink, downlink
        self._payloads = deque[bytes]()  # the latest changes
        self._used = downlink  # their codec
        self._last = b""  # see `PredictiveCodec`

    def arrays(self) -> ArrayRecord:
        """Return the model of the nodes."""
        return self.tensors.join(self.value, self.rest)

    def publish(self, arrays: ArrayRecord) -> None:
        """Update the reference to a new model x."""
        x, rest = self.tensors.flatten(arrays), self.tensors.rest(arrays)
        if np.array_equal(x, self.model) and rest == self.rest:
            return
        self._payloads.append(self._encode((x - self.value).astype(np.float32)))
        self.model, self.rest = x, rest
        self.version += 1
        while sum(map(len, self._payloads)) > 4 * self.tensors.layout.d:
            self._payloads.popleft()

    def _encode(self, change: Vector) -> bytes:
        """Add an encoded change to the reference, and return its payload."""
        layout, specs = self.tensors.layout, [self._downlink]
        if is_coarse(codec_of(self._downlink, self.tensors), self.tensors):
            specs = [FINER if self.version <= FINE_ROUNDS else self._downlink, FINEST]
        for spec in specs:
            draws = generator(0, "cloud", self.version, 0, "flower downlink")
            changes = PredictiveCodec(codec_of(spec, self.tensors), layout, self._last)
            payload = changes.encode(change, draws)
            moved = changes.decode(payload)
            if not is_too_large(change - moved, change, self.value, layout):
                break
        self.value += moved
        if spec != self._used:
            self._payloads.clear()  # a message has changes of one codec
        self._last, self._used = changes.last, spec
        return payload

    def down(self, held: int | None) -> tuple[ConfigRecord, ArrayRecord]:
        """Return the record and the arrays that update a node to the current version.

        Args:
            held: the node's version; None: it has none.
        """
        lacks = len(self._payloads) + 1 if held is None else self.version - held
        is_whole = lacks > len(self._payloads)
        changes = [] if is_whole else list(self._payloads)[len(self._payloads) - lacks :]
        down = Down(
            session=self.session,
            version=self.version,
            changes=changes,
            whole=is_whole,
            last=self._last if is_whole else b"",
            checksum=checksum(self.value),
            codecs=json.dumps([self._uplink, self._used if changes else self._downlink]),
            early=self.version <= FINE_ROUNDS,
            numbers=self.tensors.layout.d if changes else 0,
            finest=True,
        )
        return ConfigRecord(vars(down)), self.arrays() if is_whole else self.rest
