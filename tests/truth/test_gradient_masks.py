"""Masked gradients are refused where their weights would move, and pruning keeps them at 0."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune

import hierfl
from hierfl.errors import ConfigError
from hierfl.learning.training.dry_run import perform_dry_run

KEPT = torch.rand(16, 64, generator=torch.Generator().manual_seed(1)) < 0.3
LOGGED = []
NOISE = np.random.default_rng(0)


def mask_in_place(weight):
    weight.grad *= KEPT


def log_norm(gradient):
    LOGGED.append(gradient.norm().item())


def freeze(layer):
    layer.weight.register_hook(lambda gradient: gradient * KEPT)
    layer.weight.requires_grad_(False)


def hook(function):
    return lambda layer: layer.weight.register_hook(function)


MASKS = {
    "entries": hook(lambda gradient: gradient * KEPT),
    "rows": hook(lambda gradient: gradient * KEPT[:, :1]),
    "accumulated": lambda layer: layer.weight.register_post_accumulate_grad_hook(mask_in_place),
}
HARMLESS = {
    "clip": hook(lambda gradient: gradient.clamp(-0.01, 0.01)),
    "scale": hook(lambda gradient: gradient * 1e-3),
    "log": hook(log_norm),
    "dropout": hook(lambda gradient: nn.functional.dropout(gradient, 0.9)),
    "largest": hook(lambda gradient: gradient * (gradient.abs() > gradient.abs().median())),
    "frozen": freeze,
    "pruned": lambda layer: prune.custom_from_mask(layer, "weight", KEPT),
}


def build(change):
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 10))
    (MASKS | HARMLESS)[change](model[1])
    return model


def make_topology(change, name="ef-muon", lr=0.01):
    return hierfl.Topology(
        model={f"{__name__}:build": {"change": change}},
        data={"dataset": "digits"},
        algorithm={"name": name, "lr": lr, "rounds": 4},
        edges=[{"name": "east", "devices": 2}],
    )


def train(folder, *args):
    return hierfl.run(make_topology(*args), out=folder, runtime="memory", progress=False)


@pytest.mark.parametrize("change", MASKS)
@pytest.mark.parametrize("name", ["ef-muon", "ef-lion", "ef-signsgd", "ef-fedavg"])
def test_validate_refuses_a_mask(change, name):
    with pytest.raises(ConfigError, match=r"weights of 1\.weight to 0") as caught:
        perform_dry_run(make_topology(change, name).config)
    assert "torch.nn.utils.prune" in str(caught.value)


def test_a_run_refuses_a_mask_before_it_trains(tmp_path):
    with pytest.raises(ConfigError, match=f"{(~KEPT).sum()} weights"):
        train(tmp_path, "entries")
    assert not (tmp_path / "model.safetensors").exists()


@pytest.mark.parametrize("change", HARMLESS)
def test_other_hooks_are_accepted_and_leave_the_flat_gradient_bound(change):
    model = perform_dry_run(make_topology(change).config).model
    model.zero_gradient()
    sum(p.sum() for p in model.module.parameters() if p.requires_grad).backward()
    assert model.gradient.any() and model.layout.views(model.gradient)["3.bias"].all()
    first = next(p for p in model.module.parameters() if p.requires_grad)
    assert first.grad.data_ptr() == model.gradient.ctypes.data


# `KEPT` has the seed of the initial weights, and so would keep only negative ones here.
TRAINED = torch.rand(16, 64, generator=torch.Generator().manual_seed(17)) < 0.3


class MaskBackward(torch.autograd.Function):
    @staticmethod
    def forward(ctx, weight):
        return weight.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * TRAINED


def detach_block(weight):
    copy = weight.clone()
    copy[:8, :30] = weight[:8, :30].detach()
    return copy


def zero_block(weight):
    copy = weight.clone()
    copy[:8, :30] = 0
    return copy


DETACHED = {
    "block": detach_block,
    "sum": lambda weight: weight * TRAINED + (weight * ~TRAINED).detach(),
    "where": lambda weight: torch.where(TRAINED, weight, weight.detach()),
    "function": MaskBackward.apply,
}
ATTACHED = {
    "product": lambda weight: weight * TRAINED,
    "scaled product": lambda weight: weight * TRAINED / weight.detach().norm(),
    "noisy product": lambda weight: weight * TRAINED * NOISE.uniform(0.5, 2),
    "zero block": zero_block,
    "copy": torch.clone,
    "flipped product": lambda weight: weight * TRAINED * NOISE.choice([-1.0, 1.0]),
    "straight through": lambda weight: weight + (weight.sign() / 8 - weight).detach(),
    "clamped": lambda weight: weight.clamp(-0.05, 0.05),
    "largest": lambda weight: weight * (weight.abs() > weight.abs().median()),
    "whole": lambda weight: weight.detach(),
    "clipped levels": lambda weight: torch.fake_quantize_per_tensor_affine(weight, 0.01, 0, -8, 7),
    "dropped": lambda weight: nn.functional.dropout(weight, 0.9),
    "own target": lambda weight: weight,
}


class OwnForward(nn.Module):
    def __init__(self, change):
        super().__init__()
        self.change = change
        self.first = nn.Linear(64, 16)
        self.last = nn.Linear(16, 10)

    def compute_scores(self, pixels):
        weight = (DETACHED | ATTACHED)[self.change](self.first.weight)
        return self.last(nn.functional.linear(pixels, weight, self.first.bias).relu())

    def forward(self, pictures):
        pixels = pictures.flatten(1) / 16
        if self.change == "own target":  # as in Q-learning, other inputs pass without a gradient
            return self.compute_scores(pixels) + self.compute_scores(pixels.roll(3, 1)).detach()
        return self.compute_scores(pixels)


class ZeroHead(OwnForward):
    def __init__(self, change):
        super().__init__(change)
        nn.init.zeros_(self.last.weight)


def build_with_dropout():
    layers = [nn.Flatten(), nn.Linear(64, 256), nn.ReLU(), nn.Dropout(), nn.Linear(256, 256)]
    return nn.Sequential(*layers, nn.ReLU(), nn.Dropout(), nn.Linear(256, 10))


@pytest.mark.parametrize("seed", range(4))
def test_weights_that_a_small_batch_does_not_reach_are_no_mask(seed):
    topology = hierfl.Topology(
        seed=seed,
        model=f"{__name__}:build_with_dropout",
        data={"dataset": "digits"},
        algorithm={"batch_size": 4},
        edges=[{"name": "east", "devices": 2}],
    )
    assert perform_dry_run(topology.config).model


def try_own_forward(change, name="ef-muon", model="OwnForward"):
    topology = hierfl.Topology(
        model={f"{__name__}:{model}": {"change": change}},
        data={"dataset": "digits", "standardize": "none"},
        algorithm={"name": name, "batch_size": 8},
        edges=[{"name": "east", "devices": 2}],
    )
    return perform_dry_run(topology.config).model


@pytest.mark.parametrize("change", DETACHED)
@pytest.mark.parametrize("model", ["OwnForward", "ZeroHead"])
def test_a_mask_in_the_forward_pass_is_refused(change, model):
    with pytest.raises(ConfigError, match=r"forward pass sets .* of first\.weight to 0"):
        try_own_forward(change, model=model)


@pytest.mark.parametrize("change", ATTACHED)
def test_other_forward_passes_are_accepted_and_keep_their_weights(change):
    untried = try_own_forward(change, "hier-sgd")
    assert try_own_forward(change).weights.tobytes() == untried.weights.tobytes()


def test_pruned_weights_are_0_in_the_loaded_model(tmp_path):
    run = train(tmp_path, "pruned")
    assert run.summary["accuracy"] > 0.85
    module = hierfl.load_model(tmp_path).model()
    module(torch.zeros(1, 1, 8, 8))  # a pruned layer computes its weights in each pass
    assert torch.equal(module[1].weight != 0, KEPT)


def test_full_precision_leaves_masked_weights_as_they_were(tmp_path):
    weights = perform_dry_run(make_topology("entries", "hier-sgd").config).model.module[1].weight
    train(tmp_path, "entries", "hier-sgd", 0.5)
    trained = load_file(tmp_path / "model.safetensors")["1.weight"]
    assert torch.equal(trained[~KEPT], weights[~KEPT])
    assert not torch.equal(trained, weights)
