"""Reads and writes models as files: a `state_dict` in the format of safetensors or PyTorch."""

from __future__ import annotations

import json
import pickle
import re
import shlex
import sys
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import nn

from hierfl.config.folder import model_at
from hierfl.errors import ConfigError, DataError
from hierfl.learning.flat_model import FlatModel, bytes_of, dtype_name
from hierfl.protocol.safetensors_format import Tensor, to_parts
from hierfl.units import join_names

KEY = "start_from"
"""The configuration key of the initial model's file."""

State = Mapping[str, torch.Tensor]

_USUAL = ("", "state_dict", "model_state_dict", "model")
"""Where a model is in a checkpoint; if there are several, the first of these is used."""

_COMPILED = re.compile(r"\b(?:_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\.")


def state_of(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return a module's `state_dict` without extra states, which are objects of its own code."""
    state = module.state_dict()
    return {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}


def to_safetensors(module: nn.Module) -> list[bytes | memoryview]:
    """Return a module's complete `state_dict` as safetensors, each tensor with its own dtype.

    The parts of the file are returned, so that the tensors are not copied.

    For tied parameters, only the first name is stored, and the metadata has the others, as in
    `safetensors.torch.save_model`. `safetensors.torch.load_model` can read the file.
    """
    tensors: dict[str, Tensor] = {}
    metadata: dict[str, str] = {"format": "pt"}
    kept: dict[tuple[object, ...], str] = {}
    for name, tensor in sorted(state_of(module).items()):
        key = (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype)
        if tensor.numel() and key in kept:
            metadata[name] = kept[key]
            continue
        kept[key] = name
        tensors[name] = Tensor(dtype_name(tensor), tuple(tensor.shape), bytes_of(tensor))
    return to_parts(tensors, metadata)


def start_from(model: FlatModel, path: Path, key: str = KEY) -> None:
    """Set a model's parameters and buffers from a file.

    Args:
        model: the model. The file must have exactly its tensors, with equal names and shapes. The
            values of frozen parameters must be equal, because devices do not receive them.
        path: a safetensors file, a `state_dict` or a checkpoint written by `torch.save`, or a run
            folder.
        key: the configuration key for error messages.

    Raises:
        ConfigError: if the file does not match the model or has another format. The model is
            unchanged then.
        DataError: if the file cannot be read.
    """
    path, own = model_at(path), state_of(model.module)
    tensors = _chosen(_read(path, key), own, path, key)
    # A tensor with several names needs only one of them in the file.
    places = {name: (t.data_ptr(), t.shape) if t.numel() else name for name, t in own.items()}
    given = {places[name] for name in own if name in tensors}
    missing = [name for name in own if places[name] not in given]
    excess = [n for n in tensors if n not in own]
    if missing or excess:
        problems = [f"has no tensor {join_names(missing, 5)}"] if missing else []
        problems += [f"has unknown tensors: {join_names(excess, 5)}"] if excess else []
        raise ConfigError(key, f"{path} {' and '.join(problems)}", _HINT)
    fixed = {places.get(name) for name, p in model.module.named_parameters() if not p.requires_grad}
    frozen = {name for name in own if places[name] in fixed}
    for name, tensor in tensors.items():
        if tensor.shape != own[name].shape:
            shapes = f"{tuple(tensor.shape)}, not {tuple(own[name].shape)}"
            raise ConfigError(key, f"{path} has {name} with shape {shapes}", _HINT)
        if not torch.isfinite(tensor).all() and torch.isfinite(own[name]).all():
            raise ConfigError(key, f"{path} has values of {name} that are not finite")
        if name in frozen and not torch.equal(tensor, own[name].to(tensor.dtype)):
            raise ConfigError(
                key, f"{path} has other values of {name}, which is frozen",
                "Devices do not receive frozen parameters: load them in build(), at every node.",
            )  # fmt: skip
    with torch.no_grad():
        for name in tensors.keys() - frozen:
            tensor = tensors[name]
            value = tensor if own[name].is_floating_point() else tensor.double().round()
            own[name].copy_(value)


def _chosen(saved: object, own: Collection[str], path: Path, key: str) -> State:
    """Return the tensors of a module in what a file has, with the module's names.

    Training scripts save the tensors below a key, beside those of the optimizer.

    Raises:
        ConfigError: if there are none, or if several models have the module's names.
    """
    found = {place: _as_named(state, own) for place, state in _states(saved).items()}
    if not found:
        raise ConfigError(key, f"{path} has no state_dict")
    fitting = [place for place, state in found.items() if state.keys() & set(own)]
    usual = [place for place in _USUAL if place in fitting]
    if len(fitting) > 1 and not usual:
        raise ConfigError(
            key,
            f"{path} has several models: {', '.join(fitting)}",
            "Save one alone: torch.save(model.state_dict(), PATH).",
        )
    return found[(usual or fitting or [max(found, key=lambda place: len(found[place]))])[0]]


def _states(saved: object) -> dict[str, State]:
    """Return the mappings of tensors in nested ones, by their dotted places."""
    if not isinstance(saved, Mapping):
        return {}
    tensors = {str(name): one for name, one in saved.items() if isinstance(one, torch.Tensor)}
    others = {str(name): one for name, one in saved.items() if not isinstance(one, torch.Tensor)}
    nested = [name for name, one in others.items() if isinstance(one, Mapping)]
    if tensors and all(name.endswith("_extra_state") for name in nested):
        return {"": tensors}  # beside them, quantized layers have numbers and tuples
    return {
        f"{name}.{place}".rstrip("."): state
        for name, inner in others.items()
        for place, state in _states(inner).items()
    }


def _as_named(tensors: State, own: Collection[str]) -> State:
    """Return tensors with a module's names, though wrappers have changed those of one of them.

    DataParallel and Lightning put a name before all others, torch.compile also between them.
    """
    if tensors.keys() & set(own):
        return tensors
    for ours in _unwrapped(own):
        for theirs in _unwrapped(tensors):
            if ours.keys() & theirs.keys():
                return {ours.get(name, name): tensors[full] for name, full in theirs.items()}
    return tensors


def _unwrapped(names: Collection[str]) -> Iterator[dict[str, str]]:
    """Yield short name -> name, each time without one more of the first steps that all share."""
    short = {_COMPILED.sub("", name): name for name in names}
    while True:
        yield short
        if len({name.partition(".")[0] for name in short}) != 1 or not all("." in n for n in short):
            return
        short = {name.partition(".")[2]: full for name, full in short.items()}


def _read(path: Path, key: str) -> object:
    """Return what a file has: tensors by name, or for PyTorch's files anything made of them."""
    try:
        if path.suffix == ".safetensors" or not _is_pytorch(path):
            return load(path.read_bytes())
        return torch.load(path, map_location="cpu", weights_only=True)
    except OSError as error:
        reason = f"{path} cannot be read: {error.strerror}"
        raise DataError(f"{key}: {reason}", "Only the cloud needs this file.") from error
    except SafetensorError as error:
        kinds = (
            "not a safetensors" if path.suffix == ".safetensors" else "not a PyTorch or safetensors"
        )
        raise ConfigError(key, f"{path} is {kinds} file: {error}") from error
    except (pickle.UnpicklingError, RuntimeError, EOFError) as error:
        if "zipfile format" in str(error):  # PyTorch 2.16 and later say so
            raise _outdated(path, key) from error
        raise ConfigError(
            key, f"{path} has other objects than tensors, or is damaged",
            "Save the state_dict alone: torch.save(model.state_dict(), PATH).",
        ) from error  # fmt: skip


def _outdated(path: Path, key: str) -> ConfigError:
    old, new = (json.dumps(str(one)) for one in (path, path.with_stem(f"{path.stem}-new")))
    code = f"import torch; torch.save(torch.load({old}, weights_only=False), {new})"
    return ConfigError(
        key,
        f"{path} has the format from before PyTorch 1.6, which PyTorch {torch.__version__} refuses",
        "If you trust the file, save it in today's format, and use that one:\n"
        f"{shlex.join([sys.executable, '-c', code])}",
    )


def _is_pytorch(path: Path) -> bool:
    """Return whether a file is a zip archive (torch.save) or a pickle (old versions of it)."""
    with path.open("rb") as file:
        begin = file.read(2)
    return begin in (b"PK", b"\x80\x02")


_HINT = "The file must match the configured `model`; `hierfl validate` shows it."
