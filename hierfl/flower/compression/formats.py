"""Chooses the format of a server's compression."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from hierfl.errors import ConfigError
from hierfl.flower.compression.bounded_end import BoundedServerEnd
from hierfl.flower.compression.exemptions import ExactArrays, parse_exact_arrays
from hierfl.flower.compression.flat.compressor import ModelCompressor
from hierfl.flower.compression.flat.records import CodecSpec
from hierfl.flower.compression.server_end import ServerEnd

Compressor = ServerEnd | ModelCompressor
"""The server's end of either format."""

_imposed_classes: list[type[ServerEnd]] = []
_observers: list[Callable[[Compressor], None]] = []


def choose_server_end(*, compress: bool | None, one_bit: bool | None) -> type[ServerEnd] | None:
    """Return the class that one of two options selects, if any; raise ConfigError for both."""
    if compress and one_bit:
        raise ConfigError("compress", "it cannot be combined with one_bit", "Leave out one_bit.")
    if compress:
        return BoundedServerEnd
    return ServerEnd if one_bit else None


def make_compressor(
    codec: CodecSpec | None = None,
    downlink: CodecSpec | None = None,
    *,
    end_class: type[ServerEnd] = ServerEnd,
) -> Compressor:
    """Return a server's end; a codec of `OneBit` selects the flat format instead of `end_class`."""
    compressor: Compressor
    if codec is not None or downlink is not None:
        compressor = ModelCompressor(
            *("sign" if spec is None else spec for spec in (codec, downlink))
        )
    elif _imposed_classes:
        compressor = _imposed_classes[-1]()
    else:
        compressor = end_class()
    for observe in _observers:
        observe(compressor)
    return compressor


def exempt_arrays(compressor: Compressor, exact_arrays: ExactArrays | None) -> None:
    """Add exempt arrays; raise ConfigError if they are malformed, or the format is the flat one."""
    entries = parse_exact_arrays(exact_arrays)
    if isinstance(compressor, ServerEnd):
        compressor.exact_arrays = tuple(dict.fromkeys(compressor.exact_arrays + entries))
    elif entries:
        raise ConfigError(
            "exact_arrays",
            "a codec compresses the model as one vector, and cannot exempt arrays",
            "Leave out codec and downlink.",
        )


@contextmanager
def observe_compressors(observe: Callable[[Compressor], None]) -> Iterator[None]:
    """Call a function with each new compressor of this process; an app may make its own."""
    _observers.append(observe)
    try:
        yield
    finally:
        _observers.remove(observe)


@contextmanager
def use_compressor_class(compressor_class: type[ServerEnd]) -> Iterator[None]:
    """Let new compressors of this process have the class that a topology has chosen."""
    _imposed_classes.append(compressor_class)
    try:
        yield
    finally:
        _imposed_classes.pop()
