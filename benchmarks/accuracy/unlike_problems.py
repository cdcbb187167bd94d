"""The problems of `no_tuning`: small, and as unlike as possible.

The constants of `algorithm.adapt_lr` were chosen on `CHOSEN_ON`, and never on `KEPT_BACK`.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from functools import cache, partial
from itertools import pairwise
from pydoc_data.topics import topics
from typing import cast, override

import torch
from sklearn import datasets
from torch import Tensor, nn
from torch.nn import functional

from hierfl.learning.data.datasets import load_builtin_dataset

Samples = tuple[Tensor, Tensor]
"""Inputs and targets. Targets are classes, int64, or numbers, float32[n, 1]."""

DEVICES = 4


@dataclass(frozen=True)
class TrainingProblem:
    """A model and its data.

    Attributes:
        build: returns the model, from the present random state.
        load: returns the training samples and the held-out samples.
        batch_size: the samples in a device's minibatch.
        sorted_share: the share of the samples that are dealt out by class, so that devices differ.
    """

    build: Callable[[], nn.Module]
    load: Callable[[], tuple[Samples, Samples]]
    batch_size: int = 64
    sorted_share: float = 0.0

    def select_share(self, device: int) -> Samples:
        """Return one device's training samples."""
        (inputs, targets), _ = self.load()
        count = round(self.sorted_share * len(inputs))
        chosen = torch.arange(count + device, len(inputs), DEVICES)
        if count:
            by_class = targets[:count].argsort(stable=True).tensor_split(DEVICES)
            chosen = torch.cat([by_class[device], chosen])
        return inputs[chosen], targets[chosen]


def compute_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean squared error for numbers, and the cross-entropy for classes."""
    if targets.is_floating_point():
        return functional.mse_loss(outputs, targets)
    return functional.cross_entropy(outputs, targets)


def train_with_adamw(
    model: nn.Module, samples: Samples, lr: float, steps: int, batch_size: int, decays: bool = False
) -> None:
    """Train in plain PyTorch, at a constant rate or, if it `decays`, with a cosine schedule."""
    inputs, targets = samples
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for _ in range(steps):
        batch = torch.randperm(len(inputs))[:batch_size]
        optimizer.zero_grad()
        compute_loss(model(inputs[batch]), targets[batch]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        if decays:
            schedule.step()


# -- data ----------------------------------------------------------------------------------------


def _split(inputs: object, targets: object, count: int) -> tuple[Samples, Samples]:
    """Return `count` random samples for training, and at most 2,000 others."""
    x, y = torch.as_tensor(inputs), torch.as_tensor(targets)
    if y.is_floating_point():
        y = y.float().reshape(-1, 1)
    x = x.float() if x.is_floating_point() else x
    order = torch.randperm(len(x), generator=torch.Generator().manual_seed(7))
    train, test = order[:count], order[count : count + 2000]
    return (x[train], y[train]), (x[test], y[test])


@cache
def load_digits(count: int) -> tuple[Samples, Samples]:
    """Return scikit-learn's digits, as 64 values from 0 to 1."""
    inputs, targets = datasets.load_digits(return_X_y=True)
    return _split(inputs / 16, targets, count)


@cache
def load_new_digits() -> tuple[Samples, Samples]:
    """Return 100 digits and held-out ones, none of which `build_digit_reader` has seen."""
    return _split(*load_digits(1000)[1], 100)


@cache
def load_clothes(count: int) -> tuple[Samples, Samples]:
    """Return pictures of Fashion-MNIST, reduced to 14 x 14."""
    pictures, classes = cast(Samples, load_builtin_dataset("fashion-mnist").train)
    inputs = functional.avg_pool2d(pictures[:12_000].float(), 2)
    return _split((inputs - inputs.mean()) / inputs.std(), classes[:12_000], count)


@cache
def load_dim_clothes() -> tuple[Samples, Samples]:
    """Return 400 mirrored pictures with less contrast, which `build_lora_reader` has not seen."""
    inputs, targets = load_clothes(10_000)[1]
    return _split(inputs.flip(-1) / 2, targets, 400)


@cache
def load_rare_outcome() -> tuple[Samples, Samples]:
    """Return rows whose rare class follows a logistic model with large weights."""
    generator = torch.Generator().manual_seed(3)
    inputs = torch.randn(8000, 6, generator=generator)
    chances = torch.sigmoid(inputs @ torch.tensor([3, -2, 1, 0.5, 0, 0]) - 6)
    return _split(inputs, torch.bernoulli(chances, generator=generator).long(), 6000)


@cache
def load_field() -> tuple[Samples, Samples]:
    """Return a smooth function of two coordinates."""
    places = 2 * torch.rand(6000, 2, generator=torch.Generator().manual_seed(3)) - 1
    x, y = places.T
    return _split(places, torch.sin(8 * x + 3 * y) * torch.cos(6 * y) + x * x, 4000)


@cache
def load_friedman(count: int, unit: float, offset: float) -> tuple[Samples, Samples]:
    """Return Friedman's first function with noise; its standard deviation is about `unit`."""
    inputs, targets = datasets.make_friedman1(count + 2000, noise=1.0, random_state=3)
    return _split(2 * inputs - 1, (targets - 14.4) / 5 * unit + offset, count)


@cache
def load_diabetes() -> tuple[Samples, Samples]:
    """Return scikit-learn's diabetes table as it comes: inputs near 0.05, targets near 150."""
    inputs, targets = datasets.load_diabetes(return_X_y=True)
    return _split(inputs, targets, 320)


@cache
def load_tumours() -> tuple[Samples, Samples]:
    """Return scikit-learn's breast cancer table, whose columns range from 0.001 to 4,000."""
    inputs, targets = datasets.load_breast_cancer(return_X_y=True)
    return _split(inputs, targets, 360)


@cache
def load_text() -> tuple[Samples, Samples]:
    """Return pieces of Python's own help, of 16 characters, and each character's successor."""
    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    pieces = torch.tensor([*text]).unfold(0, 17, 17)
    return _split(pieces[:, :-1], pieces[:, 1:], 16_000)


# -- models --------------------------------------------------------------------------------------


def build_mlp(*widths: int) -> nn.Sequential:
    """Return linear layers with ReLU between them; two widths make a linear model."""
    layers = [part for pair in pairwise(widths) for part in (nn.ReLU(), nn.Linear(*pair))]
    return nn.Sequential(nn.Flatten(), *layers[1:])


def build_cnn() -> nn.Module:
    """Return two convolutions and two linear layers for 14 x 14 pictures."""
    convolutions = nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3, stride=2), nn.ReLU()
    return nn.Sequential(*convolutions, build_mlp(400, 64, 10))


@cache
def _pretrain(
    widths: tuple[int, ...], load: Callable[[int], tuple[Samples, Samples]], count: int
) -> nn.Sequential:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = build_mlp(*widths)
        train_with_adamw(model, load(count)[0], 1e-3, 400, 128)
    model.zero_grad()
    return model


def build_digit_reader() -> nn.Module:
    """Return a network that has learnt 1,000 digits."""
    return deepcopy(_pretrain((64, 128, 128, 10), load_digits, 1000))


class _LowRankUpdate(nn.Module):
    """A frozen layer with LoRA (arXiv 2106.09685) of rank 8."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.layer = layer.requires_grad_(False)
        self.down = nn.Linear(layer.in_features, 8, bias=False)
        self.up = nn.Linear(8, layer.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.layer(inputs) + 2 * self.up(self.down(inputs))
        return outputs


def build_lora_reader() -> nn.Module:
    """Return a frozen network that has learnt 10,000 pictures, with LoRA in each layer."""
    layers = deepcopy(_pretrain((196, 128, 128, 10), load_clothes, 10_000))
    return nn.Sequential(
        *(_LowRankUpdate(layer) if isinstance(layer, nn.Linear) else layer for layer in layers)
    )


class _Sine(nn.Module):
    @override
    def forward(self, inputs: Tensor) -> Tensor:
        return torch.sin(30 * inputs)


def build_sine_network() -> nn.Module:
    """Return a SIREN (arXiv 2006.09661), whose hidden weights are about 0.005."""
    first, *others = nn.Linear(2, 64), nn.Linear(64, 64), nn.Linear(64, 64), nn.Linear(64, 1)
    nn.init.uniform_(first.weight, -0.5, 0.5)
    for layer in others:
        nn.init.uniform_(layer.weight, -0.01, 0.01)
    return nn.Sequential(first, *(part for layer in others for part in (_Sine(), layer)))


class RowReader(nn.Module):
    """A GRU that reads a digit row by row."""

    def __init__(self) -> None:
        super().__init__()
        self.recurrent = nn.GRU(8, 32, batch_first=True)
        self.head = nn.Linear(32, 10)

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.head(self.recurrent(inputs.reshape(-1, 8, 8))[1][0])
        return outputs


class TextModel(nn.Module):
    """A causal transformer of one layer, whose outputs are [n, 128 characters, 16 places]."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(128, 32)
        self.places = nn.Parameter(torch.zeros(16, 32))
        self.block = nn.TransformerEncoderLayer(32, 2, 64, 0.0, batch_first=True, norm_first=True)
        self.head = nn.Linear(32, 128)

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(16)
        hidden = self.block(self.characters(inputs) + self.places, mask, is_causal=True)
        outputs: Tensor = self.head(hidden).transpose(1, 2)
        return outputs


def _build_normalized_convolution(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())


class _ResidualBlock(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(_build_normalized_convolution(width, width) for _ in "ab"))

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = inputs + self.layers(inputs)
        return outputs


def build_resnet() -> nn.Module:
    """Return a ResNet of six convolutions with BatchNorm, for 14 x 14 pictures."""
    stages = [_build_normalized_convolution(1, 8, 2), _ResidualBlock(8)]
    stages += [_build_normalized_convolution(8, 16, 2), _ResidualBlock(16)]
    return nn.Sequential(*stages, build_mlp(256, 10))


CHOSEN_ON = {
    "MLP, 300 digits": TrainingProblem(
        partial(build_mlp, 64, 256, 256, 10), partial(load_digits, 300)
    ),
    "fine-tuning, 100 digits": TrainingProblem(build_digit_reader, load_new_digits),
    "logistic regression": TrainingProblem(partial(build_mlp, 6, 2), load_rare_outcome),
    "small weights": TrainingProblem(build_sine_network, load_field),
    "unscaled targets": TrainingProblem(
        partial(build_mlp, 10, 64, 64, 1), partial(load_friedman, 4000, 10, 1000)
    ),
    "regression, 200 rows": TrainingProblem(
        partial(build_mlp, 10, 64, 64, 1), partial(load_friedman, 200, 1, 0)
    ),
    "CNN, 10,000 pictures": TrainingProblem(build_cnn, partial(load_clothes, 10_000), 32, 0.6),
}

KEPT_BACK = {
    "CNN, 600 pictures": TrainingProblem(build_cnn, partial(load_clothes, 600), 32),
    "LoRA, 400 pictures": TrainingProblem(build_lora_reader, load_dim_clothes, 32),
    "transformer": TrainingProblem(TextModel, load_text, 8),
    "GRU": TrainingProblem(RowReader, partial(load_digits, 1200), 32),
    "ResNet with BatchNorm": TrainingProblem(build_resnet, partial(load_clothes, 10_000), 16, 0.8),
    "linear regression": TrainingProblem(partial(build_mlp, 10, 1), load_diabetes),
    "unscaled inputs": TrainingProblem(partial(build_mlp, 30, 64, 2), load_tumours),
}

PROBLEMS = CHOSEN_ON | KEPT_BACK
