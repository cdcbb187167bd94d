"""Builds the model of the key `model`: a built-in one, or the user's own."""

from __future__ import annotations

import difflib
import inspect
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import is_dataclass
from typing import Any

import torch
from torch import nn

from hierfl.config.types import Spec, name_of, options_of
from hierfl.errors import ConfigError, HierflError
from hierfl.learning.data import Form
from hierfl.learning.flat_model import type_hint
from hierfl.learning.samples import drawing
from hierfl.learning.user_code import call_own, is_own, load_own, not_built_in, place_of, takes_any
from hierfl.learning.zoo import ZOO
from hierfl.protocol.facts import Facts

KEY = "model"

ONE_TENSOR = "Wrap it in a module whose forward returns only the tensor for the loss: the logits."
INTEGERS = "Integer inputs are not converted; data.standardize: federation makes them floats."


def build_model(spec: Spec, form: Form, facts: Facts, seed: int) -> nn.Module:
    """Build a model; the initial weights depend only on the seed.

    Args:
        spec: a built-in model, or `module:function`; with options, `{name: {option: value}}`. A
            function receives those of `shape`, `classes`, `outputs`, `facts` and `seed` that are
            among its parameters.
        form: the shapes of inputs and outputs.
        facts: the facts about the data.
        seed: the seed of the initial weights; global random states do not change.

    Returns:
        A module that maps inputs [n, *form.shape] to float32 [n, *form.outputs]; see `to_train` and
        `output_of`.

    Raises:
        ConfigError: if there is no such model, if it has no trainable parameters, or if it does not
            match the data.
        UserCodeError: if the user's function fails.
    """
    name, options = name_of(spec), options_of(spec)
    with drawing(seed % 2**63, user_code=True):
        if is_own(name):
            offered = {"shape": form.shape, "classes": form.classes, "outputs": form.outputs}
            module = _own(name, options, {**offered, "facts": facts, "seed": seed}, seed)
        else:
            module = _built_in(name, options, form)
        if not isinstance(module, nn.Module):
            raise ConfigError(
                KEY, f"{name} returned a {type(module).__name__}, not a torch.nn.Module"
            )
        _try_once(module, name, form, facts)
    if not any(p.requires_grad for p in module.parameters()):
        raise ConfigError(KEY, f"{name} has no trainable parameters")
    return to_train(module)


def to_train(module: nn.Module) -> nn.Module:
    """Set a new model to training mode, except for parts that its builder has put into `eval()`.

    The models of transformers and diffusers are in evaluation mode after `from_pretrained`, so one
    with trainable parameters is set to training mode, also where it is a part.
    """
    if not module.training:
        return module.train()
    for part in module.modules():
        if not part.training and hasattr(type(part), "from_pretrained"):
            part.train(any(parameter.requires_grad for parameter in part.parameters()))
    return module


def output_of(module: nn.Module, inputs: Any) -> torch.Tensor:
    """Return the tensor that a model makes of inputs, such as the logits.

    Of outputs with names, this is the first tensor: models of transformers return an object, and
    some of torchvision a dict, or a named tuple in training mode. The parts of a plain tuple can
    all belong to the loss, so the task gets it as it is.
    """
    outputs = module(inputs)
    parts: Iterable[Any] = ()
    if isinstance(outputs, Mapping):
        parts = outputs.values()
    elif is_dataclass(outputs):
        parts = vars(outputs).values()
    elif hasattr(outputs, "_fields"):
        parts = outputs
    return next((part for part in parts if isinstance(part, torch.Tensor)), outputs)


@contextmanager
def evaluating(module: nn.Module) -> Iterator[None]:
    """Set a module to evaluation mode within the block; restore each part's mode afterwards."""
    modes = [(part, part.training) for part in module.modules()]
    module.eval()
    try:
        yield
    finally:
        for part, mode in modes:  # a part comes after those that contain it
            if part.training != mode:
                part.train(mode)


def _own(name: str, options: dict[str, Any], offered: dict[str, Any], seed: int) -> Any:
    """Call the user's function with its options and what is offered to all.

    One with `**kwargs`, as in many packages of models, may pass them on to others that take fewer.
    It is called again without each one that is unexpected there.
    """
    try:
        return call_own(name, KEY, **(offered | options))
    except HierflError as error:
        found = re.search(r"unexpected keyword argument '(\w+)'", str(error.__cause__))
        surplus = found[1] if found and isinstance(error.__cause__, TypeError) else None
        if surplus not in offered or surplus in options or not takes_any(load_own(name, KEY)):
            raise
    fewer = {key: value for key, value in offered.items() if key != surplus}
    with drawing(seed % 2**63, user_code=True):
        return _own(name, options, fewer, seed)


def _built_in(name: str, options: dict[str, Any], form: Form) -> nn.Module:
    if name not in ZOO:
        raise not_built_in(KEY, "model", name, ZOO, "my_package.nets:build")
    builder = ZOO[name]
    known = [p.name for p in inspect.signature(builder).parameters.values()][1:]
    for option in options:
        if option not in known:
            near = difflib.get_close_matches(option, known, n=1)
            hint = f"did you mean {near[0]}?" if near else f"it has {', '.join(known) or 'none'}"
            raise ConfigError(f"{KEY}.{name}.{option}", "there is no such option", hint)
    try:
        return builder(form, **options)
    except (TypeError, ValueError, ArithmeticError, RuntimeError, AssertionError) as error:
        raise ConfigError(KEY, f"{name} cannot be built: {reason_of(error)}") from error


def _try_once(module: nn.Module, name: str, form: Form, facts: Facts) -> None:
    """Run one forward pass: it checks the shapes, and initializes lazy parameters.

    Zeros can be the padding of sequences, and some models fail on empty ones. Ones are then tried.
    """
    if form.shape is None:
        return
    dtype = torch.int64 if facts.input_kind == "tokens" else torch.float32
    zeros = torch.zeros(2, *form.shape, dtype=dtype)
    try:
        with torch.no_grad(), evaluating(module):
            try:
                outputs = output_of(module, zeros)
            except Exception:
                if facts.highest == 0:
                    raise
                outputs = output_of(module, zeros + 1)
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        place = place_of(error) if is_own(name) else None
        raise ConfigError(
            KEY,
            f"{name} fails on an input of shape {form.shape} ({str(dtype).removeprefix('torch.')})"
            f": {reason_of(error)}" + (f"\n{place}" if place else ""),
            dtype_hint(module, dtype) if "dtype" in str(error) else None,
        ) from error
    if form.outputs is None:
        return
    is_tensor = isinstance(outputs, torch.Tensor)
    got = tuple(outputs.shape) if is_tensor else type(outputs).__name__
    if got != (2, *form.outputs):
        raise ConfigError(
            KEY,
            f"{name} must map 2 inputs to outputs of shape {(2, *form.outputs)}, not {got}",
            None if is_tensor else ONE_TENSOR,
        )


def dtype_hint(module: nn.Module, dtype: torch.dtype) -> str:
    """Return a hint for an error about dtypes, given that of the inputs."""
    if not dtype.is_floating_point:
        return INTEGERS
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and parameter.dtype != torch.float32:
            return f"{name} is {parameter.dtype}. {type_hint(parameter)}"
    return "Inputs are float32; convert them for frozen layers of another dtype."


def reason_of(error: BaseException) -> str:
    """Return the first line of a model's error, and its kind unless the line says enough."""
    line = str(error).partition("\n")[0]
    says_enough = line and isinstance(error, RuntimeError | ValueError)
    return line if says_enough else f"{type(error).__name__}: {line}"
