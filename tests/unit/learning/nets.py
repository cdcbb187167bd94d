"""Models with parameters and buffers of every kind, for 64 inputs and 10 classes."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn
from torch.nn.utils import parametrizations

Make = Callable[[], nn.Module]


def plain() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))


def batchnorm() -> nn.Sequential:
    return nn.Sequential(
        nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10)
    )


def rows(shape: tuple[int, ...], classes: int) -> nn.Module:
    return nn.Sequential(nn.Linear(shape[0], 8), nn.BatchNorm1d(8), nn.Linear(8, classes))


def spectral() -> nn.Module:
    hidden = parametrizations.spectral_norm(nn.Linear(64, 16))
    return nn.Sequential(nn.Flatten(), hidden, nn.ReLU(), nn.Linear(16, 10))


def frozen() -> nn.Module:
    model = batchnorm()
    model[1].requires_grad_(False)
    return model


class Flat(nn.Module):
    """One layer of the flattened inputs."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(64, 10)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.layer(inputs.flatten(1))
        return outputs


class FrozenHalf(nn.Module):
    """A frozen part in half precision, below a head in float32."""

    def __init__(self) -> None:
        super().__init__()
        self.back = nn.Linear(64, 16).to(torch.bfloat16).requires_grad_(False)
        self.head = nn.Linear(16, 10)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        hidden: torch.Tensor = self.back(inputs.flatten(1).bfloat16())
        outputs: torch.Tensor = self.head(hidden.float())
        return outputs


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.one, self.other = nn.Linear(64, 10, bias=False), nn.Linear(64, 10, bias=False)
        self.other.weight = self.one.weight

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        first_output: torch.Tensor = self.one(inputs.flatten(1))
        second_output: torch.Tensor = self.other(inputs.flatten(1))
        return first_output + second_output


class Scalar(Flat):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(1.0))
        self.spare, self.empty = nn.Linear(64, 3), nn.Parameter(torch.zeros(0))
        self.to(memory_format=torch.channels_last)  # type: ignore[call-overload]

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs) * self.scale


class Buffers(Flat):
    """A buffer of bfloat16, a boolean one, and one that is not part of the state."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("short", torch.full((3,), 1.5, dtype=torch.bfloat16))
        self.register_buffer("mask", torch.tensor([True, False]))
        self.register_buffer("cache", torch.zeros(4), persistent=False)


class MovesGradients(Flat):
    """Sets its gradients to None in the forward pass."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.zero_grad(set_to_none=True)
        return super().forward(inputs)


def lazy() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(10))


def parallel() -> nn.Module:
    return nn.DataParallel(plain())


TRAINABLE: tuple[Make, ...] = (
    plain,
    batchnorm,
    spectral,
    frozen,
    FrozenHalf,
    Tied,
    Scalar,
    Buffers,
    MovesGradients,
    lazy,
    parallel,
)


def double() -> nn.Module:
    return plain().double()


def half() -> nn.Module:
    model = batchnorm()
    model[1].half()
    return model


def meta() -> nn.Module:
    with torch.device("meta"):
        return plain()


class Complex(Flat):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("phase", torch.ones(3, dtype=torch.complex64))


class Hash(Flat):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("factor", torch.tensor(2_654_435_761))


class TwoOutputs(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(64, 10)

    def forward(self, inputs: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return self.layer(inputs.flatten(1)), inputs


class NoAttribute(Flat):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs * getattr(self, "nowhere"))  # noqa: B009


REFUSED: dict[Make, str] = {
    double: r"1\.weight is torch\.float64",
    half: r"1\.weight is torch\.float16",
    meta: "device meta",
    Complex: r"buffer phase is torch\.complex64",
    Hash: "buffer factor has integers above 16777216",
    TwoOutputs: r"outputs of shape \(2, 10\), not tuple",
    NoAttribute: r"nets\.py",
}


class Average(nn.Linear):
    """Keeps an average of its inputs in a buffer that each batch replaces."""

    average: torch.Tensor

    def __init__(self, features: int) -> None:
        super().__init__(features, 2)
        self.register_buffer("average", torch.zeros(features))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.average = 0.5 * self.average + inputs.detach().mean(0)
        return super().forward(inputs - self.average)
