"""A CNN of 1.7 million parameters. As a script, prints the seconds of a plain PyTorch step."""

from __future__ import annotations

import time

import torch
from torch import nn

WARMUP_STEPS = 10
STEPS = 45


def build(*_: object) -> nn.Module:
    """Return the network for MNIST of the FedAvg paper."""
    layers: list[nn.Module] = []
    for inputs, outputs in ((1, 32), (32, 64)):
        layers += [nn.Conv2d(inputs, outputs, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, 10))


def measure_plain_step() -> float:
    """Return the mean seconds of a step of SGD with momentum, with PyTorch's default threads."""
    model = build()
    images = torch.randn(6400, 1, 28, 28)
    labels = torch.randint(10, (len(images),))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    ends = []
    for _ in range(WARMUP_STEPS + STEPS):
        batch = torch.randint(len(images), (64,))
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        ends.append(time.perf_counter())
    return (ends[-1] - ends[WARMUP_STEPS - 1]) / STEPS


if __name__ == "__main__":
    print(measure_plain_step())
