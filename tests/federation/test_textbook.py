"""With the settings of algorithm-details.md, four algorithms equal plain PyTorch loops.

The loops follow the papers' equations. Each minibatch is all of a device's samples, so that they
need none of hierfl's random draws.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import hierfl
from hierfl.algorithms import dc_hier_signsgd
from hierfl.cloud.views.base import View
from hierfl.codecs import Float32
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.planning.plan import resolve_config

SIZES = {"a": [5, 7, 60], "b": [9, 4, 12]}  # 60 is above the default limit
ROUNDS = 3
STEPS = 4
LOCAL_STEPS = 3
LR = 0.05
TEXTBOOK = [
    "algorithm.momentum=0",
    "algorithm.schedule=constant",
    f"algorithm.lr={LR}",
    "downlink.codec=float32",
    "data.max_examples=unlimited",
]


def load(name):
    edge, number = name.split("-")
    size = SIZES[edge][int(number)]
    rng = np.random.default_rng([ord(edge), int(number)])
    inputs = rng.normal(ord(edge) - 97.5, 1, (size, 5)).astype(np.float32)
    return hierfl.Data((torch.from_numpy(inputs), torch.arange(size) % 3))


def build():
    network = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3))
    weights = torch.randn(39, generator=torch.Generator().manual_seed(0))
    nn.utils.vector_to_parameters(weights, network.parameters())
    return network


def flatten(tensors):
    return nn.utils.parameters_to_vector(tensors).detach()


def compute_gradient(weights, edge, number):
    network = build()
    nn.utils.vector_to_parameters(weights, network.parameters())
    inputs, labels = load(f"{edge}-{number}").train
    loss = nn.functional.cross_entropy(network(inputs), labels)
    return flatten(torch.autograd.grad(loss, [*network.parameters()]))


def average(vectors, sizes):
    return sum(size * vector for vector, size in zip(vectors, sizes, strict=True)) / sum(sizes)


def average_edges(vectors):
    return average(vectors, [sum(sizes) for sizes in SIZES.values()])


def compute_edge_gradient(weights, edge):
    return average([compute_gradient(weights, edge, k) for k in range(3)], SIZES[edge])


def step_sgd(weights, edge, base):
    return weights - LR * compute_edge_gradient(weights, edge)


def step_fedavg(weights, edge, base):
    models = []
    for number in range(3):
        local = weights
        for _ in range(LOCAL_STEPS):
            local = local - LR * compute_gradient(local, edge, number)
        models.append(local)
    return average(models, SIZES[edge])


def step_signsgd(weights, edge, base, correction=0):
    votes = sum((compute_gradient(weights, edge, k) + correction).sign() for k in range(3))
    return weights - LR * votes.sign()


def step_corrected_signsgd(weights, edge, base):
    overall = average_edges([compute_edge_gradient(base, other) for other in SIZES])
    return step_signsgd(weights, edge, base, overall - compute_edge_gradient(base, edge))


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("name", "options", "step"),
    [
        ("hier-sgd", "{}", step_sgd),
        ("hier-fedavg", f"{{local_steps: {LOCAL_STEPS}}}", step_fedavg),
        ("hier-signsgd", "{}", step_signsgd),
        ("dc-hier-signsgd", "{correction_batches: 1}", step_corrected_signsgd),
    ],
)
def test_a_run_equals_the_loop_of_its_paper(tmp_path, monkeypatch, name, options, step):
    # No setting turns off the random quantization of the correction.
    monkeypatch.setattr(dc_hier_signsgd, "Qsgd", lambda layout, bits: ExactCodec(layout))
    sets = [
        "runtime=memory",
        f"model={__name__}:build",
        f"data={{dataset: '{__name__}:load', partition: {{kind: own}}, standardize: none}}",
        "edges=[{name: a, devices: 3}, {name: b, devices: 3}]",
        f"algorithm={{name: {name}, rounds: {ROUNDS}, edge_steps: {STEPS}, options: {options}}}",
    ]
    run_in_memory(resolve_config(load_config(None, [*sets, *TEXTBOOK])), tmp_path, View())
    base = flatten(build().parameters())
    for _ in range(ROUNDS):
        models = []
        for edge in SIZES:
            weights = base
            for _ in range(STEPS):
                weights = step(weights, edge, base)
            models.append(weights)
        base = average_edges(models)
    trained = flatten(hierfl.load_run(tmp_path).model().parameters())
    torch.testing.assert_close(trained, base, rtol=0, atol=2e-6)


class ExactCodec(Float32):
    def encode(self, x, rng=None):
        return super().encode(x)
