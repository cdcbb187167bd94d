"""Remembers the caches of a model's trial pass, only to describe the model to other nodes.

A new model is tried once on inputs of zeros, and what that pass has cached is then undone.

Releases up to 0.8.0 keep these caches, and would refuse a model that is described without them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import torch
from torch import nn

from hierfl.learning.models.options import collect_model_options

_undone_options: WeakKeyDictionary[nn.Module, set[str]] = WeakKeyDictionary()
_undone_buffers: WeakKeyDictionary[nn.Module, dict[str, torch.Tensor | None]] = WeakKeyDictionary()


@contextmanager
def record_undone_traces(module: nn.Module) -> Iterator[None]:
    """Record the options and buffers that the block undoes, as they were before the block."""
    options = collect_model_options(module)
    buffers = {layer: dict(layer._buffers.items()) for layer in module.modules()}
    yield
    _undone_options[module] = {
        key for key, _ in collect_model_options(module).items() - options.items()
    }
    for layer, former in buffers.items():
        now = dict(layer._buffers.items())
        if undone := {key: buffer for key, buffer in former.items() if now.get(key) is not buffer}:
            _undone_buffers[layer] = undone


def collect_compared_options(module: nn.Module) -> dict[str, str]:
    """Return a model's options, without the attributes that a pass changes."""
    undone = {key for layer in module.modules() for key in _undone_options.get(layer, ())}
    return {key: text for key, text in collect_model_options(module).items() if key not in undone}


def list_compared_buffers(module: nn.Module) -> list[tuple[str, torch.Tensor]]:
    """Return `named_buffers` as they were after the trial."""
    found: dict[int, tuple[str, torch.Tensor]] = {}
    for path, layer in module.named_modules():
        for key, buffer in (dict(layer._buffers.items()) | _undone_buffers.get(layer, {})).items():
            if buffer is not None:
                found.setdefault(id(buffer), (f"{path}.{key}".lstrip("."), buffer))
    return [*found.values()]
