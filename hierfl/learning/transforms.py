"""Applies torchvision's transforms, chosen by name, to the inputs of samples."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils import _pytree as pytree
from torch.utils.data import Dataset

from hierfl.config.types import Spec, name_of, options_of
from hierfl.errors import ConfigError, DataError
from hierfl.learning.samples import Read, Samples, with_parts
from hierfl.learning.survey import known_targets
from hierfl.learning.torch_settings import import_torchvision

Transform = Callable[[Any], Any]
"""Maps an image, or an image and its mask, to transformed ones."""


def _composed(specs: Sequence[Spec], key: str) -> Transform:
    """Return a composition of transforms of `torchvision.transforms.v2`.

    Args:
        specs: their names, optionally with arguments: {Resize: {size: [32, 32]}}.
        key: the configuration key of the transforms.

    Raises:
        ConfigError: if there is no such transform, or if its arguments are wrong.
    """
    import_torchvision()
    from torchvision.transforms import v2

    known = {name for name in dir(v2) if isinstance(getattr(v2, name), type)}
    steps: list[nn.Module] = []
    for i, spec in enumerate(specs):
        name = name_of(spec)
        if name not in known or not issubclass(getattr(v2, name), nn.Module):
            near = difflib.get_close_matches(name, known, n=1)
            hint = f"Did you mean {near[0]}?" if near else None
            raise ConfigError(f"{key}.{i}", f"torchvision has no transform {name!r}", hint)
        options = options_of(spec)
        try:
            steps.append(getattr(v2, name)(**{k: _value(v) for k, v in options.items()}))
        except (TypeError, ValueError) as error:
            raise ConfigError(f"{key}.{i}", f"{name}: {error}") from error
    return nn.Sequential(*steps)


def _value(value: Any) -> Any:
    """Return an argument; texts such as torch.float32 are converted to torch's objects."""
    if isinstance(value, str) and value.startswith("torch."):
        return getattr(torch, value.removeprefix("torch."), value)
    return value


def transformed(samples: Samples, specs: Sequence[Spec], key: str) -> Samples:
    """Return samples whose inputs are transformed when a batch needs them; see `_composed`."""
    return Read(_Transformed(samples, _composed(specs, key), key)) if specs else samples


class _Transformed(Dataset[Any]):
    """Transformed samples as a Dataset, with the `targets` that the original has."""

    def __init__(self, samples: Samples, transform: Transform, key: str) -> None:
        self._samples = samples
        self._transform = transform
        self._key = key
        self.targets = known_targets(samples)

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> Any:
        one = self._samples.batch(slice(index, index + 1))
        item = pytree.tree_map(lambda tensor: tensor[0], one)
        inputs, *rest = item if isinstance(item, tuple | list) else (item,)
        image = pytree.tree_leaves(inputs)[0]  # of several inputs, torchvision transforms the first
        try:
            if rest and _is_mask(rest[0], image):  # it moves with the image, and keeps its values
                from torchvision.tv_tensors import Mask

                inputs, mask = self._transform((inputs, Mask(rest[0])))
                rest[0] = mask.as_subclass(torch.Tensor)
            else:
                inputs = self._transform(inputs)
        except (TypeError, ValueError, RuntimeError) as error:
            reason = str(error).partition("\n")[0]
            raise DataError(
                f"{self._key} fails on an input of shape {tuple(image.shape)}: {reason}"
            ) from error
        return with_parts(item, (inputs, *rest)) if isinstance(item, tuple | list) else inputs


def _is_mask(target: Any, image: torch.Tensor) -> bool:
    """Return whether a target has a value for each pixel of an image."""
    return (
        isinstance(target, torch.Tensor)
        and target.ndim >= 2
        and target.shape[-2:] == image.shape[-2:]
    )
