"""The network of `data.encoder`, which turns a sample into a vector, and is not trained.

`vectors` applies it to data; `pretrained` has its class, and loads those of others.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import nn
from torch.utils.data import default_collate

from hierfl.config.digest import LENGTH
from hierfl.errors import ConfigError
from hierfl.learning.flat_model import bytes_of
from hierfl.learning.pretrained import KEY, Encoder, folder_of, hash_of, load_network, local, unit
from hierfl.learning.samples import drawing
from hierfl.learning.torch_settings import declare_operators
from hierfl.learning.user_code import call_own, is_own, load_own, one_goes_first
from hierfl.protocol.facts import Facts


def load_encoder(name: str) -> Encoder:
    """Load a network, and what prepares samples for it.

    Args:
        name: a name on Hugging Face's hub, a folder with such a model, or `module:function`, which
            returns a module and what prepares a sample for it.

    Raises:
        HierflError: if it cannot be loaded, with what to install or to copy.
    """
    return _load(name, load_own(name, KEY) if is_own(name) else local(name))


@functools.lru_cache(maxsize=1)
def _load(name: str, meant: object) -> Encoder:
    """Load a network once for what its name means: a notebook may define a function anew."""
    declare_operators()
    with one_goes_first(f"{KEY} {name}"), drawing(0, user_code=True):
        if is_own(name):
            network = _own(name)
            weights = _hash(network.module)
        else:
            network = load_network(folder := folder_of(name))
            weights = hash_of(folder)
    network.module.requires_grad_(False).eval()
    return replace(network, name=name, weights=weights[:LENGTH])


def _own(name: str) -> Encoder:
    match call_own(name, KEY):
        case nn.Module() as module, prepare if callable(prepare):
            return Encoder(module, lambda one: default_collate([prepare(one)]))
    raise ConfigError(KEY, f"{name} must return a module and what prepares a sample for it")


def _hash(module: nn.Module) -> str:
    found = hashlib.sha256()
    for name, tensor in sorted(module.state_dict().items()):
        if isinstance(tensor, torch.Tensor):  # quantized layers have settings there, too
            values = tensor.dequantize() if tensor.is_quantized else tensor
            found.update(name.encode())
            found.update(bytes_of(values).data)
    return found.hexdigest()


class WithEncoder(nn.Module):
    """A model of vectors together with the network that makes them.

    It takes pictures of any size as bytes [k, 3, height, width], and texts as the tensors
    `input_ids` and `attention_mask` [k, n] of the network's tokenizer. The user's own network takes
    the tensors that are prepared for it. Of a table, it takes those of each column of texts, and
    then the other columns, float64 [k, m], if there are any.

    Args:
        encoder: the network.
        module: the model, which standardizes its inputs.
        facts: the facts about the data that it has learnt from.

    Attributes:
        example: a batch of two for each input, by name, in their order.
        free: the names of the axes that can have any size, beside the first, by input.
        others: the names of a table's other columns, in their order.
        described: the inputs in words.

    Raises:
        HierflError: see `Encoder`.
    """

    def __init__(self, encoder: Encoder, module: nn.Module, facts: Facts) -> None:
        super().__init__()
        assert facts.encoding is not None
        encoder.check(facts)
        self.encoder, self.module = encoder.module, module
        self.framing: nn.Module = nn.Identity()
        batch: Any
        if encoder.framing is not None and (picture := _framed_alike(encoder)) is not None:
            self.framing, batch, axes = encoder.framing, picture[None], {2: "height", 3: "width"}
            what = "pictures of any size, bytes [n, 3, height, width]"
        elif facts.input_kind == "texts":
            batch, axes = encoder.prepare("a few words"), {1: "tokens"} if encoder.takes else {}
            what = f"texts as the tokenizer of {encoder.name} prepares them"
        else:
            dtype = getattr(torch, facts.encoding.dtype)
            batch, axes = encoder.prepare(torch.zeros(facts.encoding.shape, dtype=dtype)), {}
            what = f"samples as {encoder.name} prepares them"
        self._keys: list[str] = [*batch] if isinstance(batch, Mapping) else []
        parts = batch if self._keys else {"input": batch}
        self.example: dict[str, torch.Tensor] = {
            prefix + key: torch.cat([part, part])
            for prefix in ([f"{name}." for name in facts.texts] if facts.texts[1:] else [""])
            for key, part in parts.items()
        }
        self.free = dict.fromkeys(self.example, axes)
        self.described = f"{', '.join(self.example)}: {what}"
        vectors = [name for text in facts.texts for name in facts.encoding.names(text)]
        self.others = others = sorted({*facts.columns} - {*vectors}, key=facts.columns.index)
        if others:
            self.example["columns"] = torch.zeros(2, len(others), dtype=torch.float64)
            self.described += f"; columns: {', '.join(others)}"
        self._order = [*map([*vectors, *others].index, facts.columns)]

    def forward(self, *inputs: torch.Tensor) -> Any:
        """Return the model's outputs for inputs like those of `example`."""
        step, vectors = len(self._keys) or 1, []
        for start in range(0, len(self.free), step):
            parts = inputs[start : start + step]
            batch = dict(zip(self._keys, parts, strict=True)) if self._keys else parts[0]
            vectors.append(unit(self.encoder(self.framing(batch))))
        joined = torch.cat([*vectors, *inputs[len(self.free) :]], 1)
        return self.module(joined[:, self._order] if self._order else joined)


def _framed_alike(encoder: Encoder) -> torch.Tensor | None:
    """Return a picture if `framing` does to it what `prepare` does; some networks do more."""
    assert encoder.framing is not None
    rows, columns = torch.arange(300.0)[:, None], torch.arange(420.0)
    waves = [(rows / (20 + 5 * i)).sin() * (columns / (30 - 5 * i)).cos() for i in range(3)]
    picture = (torch.stack(waves) * 120 + 128).byte()
    expected = encoder.prepare(picture)
    try:
        found = encoder.framing(picture[None])
    except (RuntimeError, ValueError, IndexError):  # such as another interpolation
        return None
    is_alike = found.shape == expected.shape and (found - expected).std() < expected.std() / 50
    return picture if is_alike else None
