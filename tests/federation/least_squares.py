"""Linear regression on devices that differ in data, size and speed, and its exact answers."""

from __future__ import annotations

from functools import cache

import numpy as np
import torch
from safetensors.numpy import load_file
from torch import nn

from tests.federation.memory_runs import run

DEVICES = {
    "a": (40, [1.0, -1.0, 0.5]),
    "b": (24, [0.6, -0.8, 0.2]),
    "c": (32, [0.8, -1.2, 0.9]),
    "d": (48, [3.0, 1.0, -1.5]),
    "e": (16, [-1.0, 0.0, 1.5]),
    "f": (56, [1.4, -0.4, 0.7]),
    "g": (8, [2.0, -2.0, 0.0]),
}
"""Each device's number of samples, and the slopes that its targets have."""

ONE_EDGE = "edges=[{name: east, devices: [a, b, c, d]}]"
TWO_EDGES = "edges=[{name: east, devices: [a, b, c, d]}, {name: west, devices: [e, f, g]}]"
REGION = """edges=[{name: north, rounds: 2, edges: [{name: east, devices: [a, b, c, d]},
                                                   {name: west, devices: [e, f]}]},
                   {name: south, rounds: 2, edges: [{name: far, devices: [g]}]}]"""
MATRIX = (f"model={__name__}:build_matrix", f"data.dataset={__name__}:load_for_matrix")
LATE = ("speeds={'*': 1s, d: 2.9s}", "quorum={devices: 0.6, late: count}")


@cache
def make_samples(name):
    """Return inputs with the same second moments at each device, and their targets.

    Local steps then do not drift, so that FedAvg's fixed point is the fit of all samples.
    """
    count, slopes = DEVICES[name]
    generator = np.random.default_rng(count)
    inputs = np.linalg.qr(generator.standard_normal((count, 3)))[0] * np.sqrt(count)
    targets = inputs @ slopes + 0.3 * generator.standard_normal(count)
    return inputs, targets


def load(name):
    inputs, targets = make_samples(name if name in DEVICES else "a")
    samples = torch.tensor(inputs).float(), torch.tensor(targets).float()[:, None]
    return samples, (-samples[0], -samples[1])


class Slopes(nn.Module):
    """A linear model whose weights are one vector, so that their signs share a single scale."""

    def __init__(self):
        super().__init__()
        self.slopes = nn.Parameter(torch.zeros(3))

    def forward(self, inputs):
        return inputs @ self.slopes[:, None]


def build():
    return Slopes()


@cache
def make_matrix_samples(name):
    """Return a device's inputs with three targets, each with the slopes in another order."""
    inputs, targets = make_samples(name)
    slopes = DEVICES[name][1]
    others = [inputs @ np.roll(slopes, shift) / (1 + shift) for shift in (1, 2)]
    return inputs, np.column_stack([targets, *others])


def load_for_matrix(name):
    samples = make_matrix_samples(name if name in DEVICES else "a")
    inputs, targets = (torch.tensor(part).float() for part in samples)
    return (inputs, targets), (-inputs, -targets)


class SlopeMatrix(nn.Module):
    """A linear model with three outputs, whose weights `ef-muon` treats as a matrix."""

    def __init__(self):
        super().__init__()
        self.slopes = nn.Parameter(torch.zeros(3, 3))

    def forward(self, inputs):
        return inputs @ self.slopes


def build_matrix():
    return SlopeMatrix()


def fit_exactly(names, make_samples=make_samples):
    """Return NumPy's least-squares fit of the samples of these devices."""
    inputs, targets = (np.concatenate(part) for part in zip(*map(make_samples, names), strict=True))
    return np.linalg.lstsq(inputs, targets, rcond=None)[0]


def train(folder, *sets):
    """Return the result of a run whose batches are whole data sets, and its model's slopes."""
    result = run(
        folder,
        "task=regression",
        f"model={__name__}:build",
        f"data={{dataset: '{__name__}:load', partition: {{kind: own}}, standardize: none}}",
        "evaluate.every=1000",
        "algorithm.batch_size=64",
        *sets,
    )
    return result, load_file(folder / "model.safetensors")["slopes"]
