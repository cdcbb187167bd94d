"""Prepares samples for the model: transforms and standardizes inputs, and numbers classes."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.utils import _pytree as pytree
from torch.utils.data import Dataset

from hierfl.config.types import Spec, name_of, options_of
from hierfl.errors import ConfigError, DataError
from hierfl.learning.samples import Batch, Read, Samples, known_targets, with_parts
from hierfl.learning.torch_settings import import_torchvision
from hierfl.protocol.facts import Moments
from hierfl.protocol.names import ABSENT

Transform = Callable[[Any], Any]
"""Maps an image, or an image and its mask, to transformed ones."""


@dataclass(frozen=True)
class Standard:
    """The constants for standardizing inputs: (x - mean) / std.

    Standardized inputs are important for sign votes: with pixels in [0, 1], a third of an MLP's
    gradients are exactly zero, and their signs have no information.

    Attributes:
        mean: broadcastable to one input, in the inputs' unit (0 to 255 for bytes).
        std: the standard deviation, like `mean`, > 0.
    """

    mean: torch.Tensor
    std: torch.Tensor

    @classmethod
    def of(cls, moments: Moments, shape: tuple[int, ...], dtype: str) -> Standard:
        """Return the constants for inputs of this shape and dtype; constant features become 0."""
        deviation = moments.deviation()
        least = 1.0 if dtype == "uint8" else 0.0
        std = np.where(deviation > least, deviation, 1.0)
        form = (len(deviation),) + (1,) * (len(shape) - 1 if len(shape) > 2 else 0)
        if len(deviation) == 1 and len(shape) < 3:
            form = ()
        mean = torch.tensor(moments.mean, dtype=torch.float64)
        return cls(mean.reshape(form), torch.from_numpy(std).reshape(form))

    def moments(self, count: int) -> Moments:
        """Return the moments of this many inputs with this mean and standard deviation."""
        mean, std = (part.double().flatten() for part in (self.mean, self.std))
        return Moments(count, tuple(mean.tolist()), tuple((std.square() * count).tolist()))

    def __call__(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return inputs [k, ...], standardized, as float32."""
        if inputs.dtype == torch.int64 and self.mean.abs().max() >= 1 << 24:
            inputs = inputs.double()  # float32 cannot hold all of them, such as seconds since 1970
        if inputs.dtype == torch.float64:
            return (inputs - self.mean).div_(self.std).float()
        return (inputs.float() - self.mean.float()).div_(self.std.float())


class Standardizing(nn.Module):
    """A model that standardizes its inputs itself.

    Args:
        module: the model.
        standard: standardizes its inputs.
    """

    def __init__(self, module: nn.Module, standard: Standard) -> None:
        super().__init__()
        self.module = module
        self.mean: torch.Tensor
        self.std: torch.Tensor
        self.register_buffer("mean", standard.mean)
        self.register_buffer("std", standard.std)

    def forward(self, inputs: torch.Tensor) -> Any:
        """Return the model's outputs for inputs [k, ...] as they are in the data."""
        return self.module(Standard(self.mean, self.std)(inputs))


def features(inputs: torch.Tensor) -> npt.NDArray[np.float64]:
    """Return inputs [k, ...] as float64 [n, f]; values in a column are standardized together.

    The columns are the features of vectors [f] and of series [steps, f], and the channels of images
    and of all inputs with more dimensions, [f, ...]. Gray images of bytes [height, width] have one
    column.
    """
    values = inputs.to(torch.float64)
    match values.ndim:
        case 1:
            table = values[:, None]
        case 2:
            table = values
        case 3:
            table = values.reshape(-1, 1 if inputs.dtype == torch.uint8 else values.shape[2])
        case _:
            table = values.movedim(1, -1).reshape(-1, values.shape[1])
    return table.numpy()


class Prepared(Samples):
    """Samples whose batches are prepared for the model.

    Args:
        samples: the unprepared samples.
        standard: converts the inputs [k, ...], such as `Standard`; None: they are unchanged.
        number: converts the targets; None: they are unchanged.
        columns: the positions of the model's columns in the inputs, int64 [f]; None: all, in order.
            A column that is `ABSENT` is 0.
    """

    def __init__(
        self,
        samples: Samples,
        standard: Callable[[torch.Tensor], torch.Tensor] | None,
        number: Callable[[torch.Tensor], torch.Tensor] | None = None,
        columns: torch.Tensor | None = None,
    ) -> None:
        self.samples = samples
        self.standard = standard
        self.number = number
        self.columns = columns
        self.reads = samples.reads

    def __len__(self) -> int:
        """Return the number of samples."""
        return len(self.samples)

    def batch(self, where: torch.Tensor | slice) -> Batch:
        batch = self.samples.batch(where)
        if isinstance(batch, torch.Tensor):
            return self._inputs(batch)
        if not isinstance(batch, tuple | list):
            return batch
        inputs, *rest = batch
        if isinstance(inputs, torch.Tensor):
            inputs = self._inputs(inputs)
        if self.number is not None and rest:
            rest[0] = self.number(rest[0])
        return with_parts(batch, (inputs, *rest))

    def take(self, indices: torch.Tensor) -> Prepared:
        return Prepared(self.samples.take(indices), self.standard, self.number, self.columns)

    def name_of(self, index: int) -> str:
        return self.samples.name_of(index)

    def _inputs(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.columns is not None:
            inputs = inputs[:, self.columns].where(self.columns != ABSENT, 0)
        if self.standard is not None:
            return self.standard(inputs)
        return inputs.float() if inputs.dtype == torch.float64 else inputs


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
