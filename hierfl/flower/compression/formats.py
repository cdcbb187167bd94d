"""Chooses the format of a server's compression."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from hierfl.errors import ConfigError
from hierfl.flower.compression.exemptions import ExactArrays, parse_exact_arrays
from hierfl.flower.compression.flat.compressor import ModelCompressor
from hierfl.flower.compression.flat.records import CodecSpec
from hierfl.flower.compression.server_end import ServerEnd

Compressor = ServerEnd | ModelCompressor
"""The server's end of either format."""

_stored_run_classes: list[type[Compressor]] = []
_observers: list[Callable[[Compressor], None]] = []


def make_compressor(
    codec: CodecSpec | None = None, downlink: CodecSpec | None = None
) -> Compressor:
    """Return the server's end for the arguments of `OneBit`; a codec selects the flat format."""
    specs = ["sign" if spec is None else spec for spec in (codec, downlink)]
    chosen = _stored_run_classes[-1] if _stored_run_classes else ServerEnd
    compressor: Compressor
    if issubclass(chosen, ModelCompressor):
        compressor = chosen(*specs)
        compressor.sends_fractions = False  # the run's journal has the hashes of its messages
    else:
        compressor = chosen() if codec is None and downlink is None else ModelCompressor(*specs)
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
def use_compressor_class(compressor_class: type[Compressor]) -> Iterator[None]:
    """Let all new compressors of this process be those of the release that began a stored run."""
    _stored_run_classes.append(compressor_class)
    try:
        yield
    finally:
        _stored_run_classes.pop()
