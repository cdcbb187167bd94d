"""Chooses the format of a server's compression."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from hierfl.flower.compression.flat.compressor import ModelCompressor
from hierfl.flower.compression.flat.records import CodecSpec
from hierfl.flower.compression.server_end import ServerEnd

Compressor = ServerEnd | ModelCompressor
"""The server's end of either format."""

_stored_run_classes: list[type[ModelCompressor]] = []


def make_compressor(
    codec: CodecSpec | None = None, downlink: CodecSpec | None = None
) -> Compressor:
    """Return the server's end for the arguments of `OneBit`; a codec selects the flat format."""
    specs = ["sign" if spec is None else spec for spec in (codec, downlink)]
    if _stored_run_classes:
        compressor = _stored_run_classes[-1](*specs)
        compressor.sends_fractions = False  # the run's journal has the hashes of its messages
        return compressor
    return ServerEnd() if codec is None and downlink is None else ModelCompressor(*specs)


@contextmanager
def use_flat_format(compressor_class: type[ModelCompressor] = ModelCompressor) -> Iterator[None]:
    """Let all new compressors of this process send what release 0.5.0 sent, for its stored run."""
    _stored_run_classes.append(compressor_class)
    try:
        yield
    finally:
        _stored_run_classes.pop()
