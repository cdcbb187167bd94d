from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from hierfl.algorithms.schedule import MAX_STEEPNESS_FOR_DEFAULT_LR
from hierfl.errors import ConfigError
from hierfl.learning.models.flat_model import FlatModel
from tests.unit.learning.conftest import build, gradient_of
from tests.unit.learning.nets import Average, batchnorm


def cnn() -> nn.Module:
    return build("cnn", (1, 28, 28), seed=3)


def loss(module: nn.Module) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(8, 1, 28, 28, generator=generator)
    return nn.functional.cross_entropy(module(inputs), torch.arange(8))


def test_weights_are_the_parameters_in_the_layouts_order() -> None:
    plain, flat = cnn(), FlatModel(cnn())
    expected = torch.cat([p.detach().reshape(-1) for p in plain.parameters()]).numpy()
    assert np.array_equal(flat.weights, expected)
    assert flat.layout.names == tuple(name for name, _ in plain.named_parameters())
    assert flat.layout.shapes == tuple(tuple(p.shape) for p in plain.parameters())


def test_writing_weights_changes_the_module_and_the_other_way_round() -> None:
    flat = FlatModel(cnn())
    flat.weights[:] = np.arange(flat.layout.d, dtype=np.float32)
    last = list(flat.module.parameters())[-1]
    assert last.tolist() == list(range(flat.layout.d - 10, flat.layout.d))
    with torch.no_grad():
        last.fill_(0.5)
    assert np.array_equal(flat.weights[-10:], np.full(10, 0.5, np.float32))


def test_gradient_is_torchs_own_and_stays_in_place() -> None:
    plain, flat = cnn(), FlatModel(cnn())
    expected = gradient_of(plain, loss(plain))
    for _ in range(2):
        flat.zero_gradient()
        torch.autograd.backward(loss(flat.module))
        assert np.array_equal(flat.gradient, expected)
    torch.autograd.backward(loss(flat.module))
    assert np.allclose(flat.gradient, 2 * expected)


def test_deep_models_need_a_lower_rate_than_small_ones() -> None:
    for shape in ((1, 28, 28), (3, 32, 32)):  # the shapes of the built-in data sets
        for name in ("linear", "mlp", "cnn", "cnn-large"):
            assert FlatModel(build(name, shape)).steepness < MAX_STEEPNESS_FOR_DEFAULT_LR
    layers = nn.TransformerEncoder(
        nn.TransformerEncoderLayer(256, 4, 512), 4, enable_nested_tensor=False
    )
    assert FlatModel(layers).steepness > MAX_STEEPNESS_FOR_DEFAULT_LR
    assert FlatModel(build("resnet18")).steepness > MAX_STEEPNESS_FOR_DEFAULT_LR


class Flattening(nn.LSTM):
    """As an LSTM on CUDA, whose `flatten_parameters()` moves all weights to a buffer of its own."""

    def forward(self, input: Any, hx: Any = None) -> Any:
        with torch.no_grad():
            buffer = torch.cat([weight.flatten() for weight in self.parameters()])
            at = 0
            for weight in self.parameters():
                weight.set_(buffer[at : at + weight.numel()].view(weight.shape))  # type: ignore[call-overload]
                at += weight.numel()
        return super().forward(input, hx)


def test_a_module_that_moves_its_parameters_computes_at_the_current_weights() -> None:
    flats = []
    for kind in (nn.LSTM, Flattening):
        torch.manual_seed(0)
        flats.append(FlatModel(kind(2, 3)))
    inputs = torch.randn(4, 5, 2)
    for _ in range(3):
        for flat in flats:
            flat.zero_gradient()
            flat.module(inputs)[0].square().sum().backward()
            flat.gather_gradient()
            flat.weights -= np.float32(0.1) * flat.gradient
        assert flats[0].gradient.any()
        assert np.array_equal(flats[0].weights, flats[1].weights)
    for flat in flats:
        flat.enter()
    assert torch.equal(*(flat.module(inputs)[0] for flat in flats))


def test_frozen_parameters_are_left_out() -> None:
    module = cnn()
    module.get_submodule("0").requires_grad_(False)
    before = module.get_parameter("0.weight").clone()
    flat = FlatModel(module)
    assert flat.layout.d == 82_922 - 16 * 26
    flat.weights[:] = 0
    assert torch.equal(module.get_parameter("0.weight"), before)


def test_tied_parameters_appear_once_and_gather_both_gradients() -> None:
    module = nn.Sequential(nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False))
    module[1].weight = module[0].weight
    flat = FlatModel(module)
    assert flat.layout.names == ("0.weight",)
    flat.weights[:] = np.eye(3, dtype=np.float32).reshape(-1)
    flat.module(torch.eye(3)).sum().backward()
    assert np.array_equal(flat.gradient, np.full(9, 2.0, np.float32))


def test_scalar_parameters() -> None:
    module = nn.Module()
    module.scale = nn.Parameter(torch.tensor(3.0))
    flat = FlatModel(module)
    flat.weights[0] = 4.0
    assert module.scale.item() == 4.0


def test_unsupported_parameters_are_named() -> None:
    with pytest.raises(ConfigError, match=r"parameter weight is torch\.float64"):
        FlatModel(nn.Linear(2, 2).double())
    with torch.inference_mode():
        fixed = nn.Linear(2, 1)
    with pytest.raises(ConfigError, match=r"was made in torch\.inference_mode"):
        FlatModel(fixed)
    with pytest.raises(ConfigError, match="no trainable parameters"):
        FlatModel(nn.ReLU())


def test_buffers_round_trip_and_reach_the_module() -> None:
    flat = FlatModel(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)))
    flat.module(torch.randn(16, 4))
    kept = flat.buffers()
    assert flat.buffer_layout.shapes == ((4,), (4,), ())
    assert np.array_equal(kept[:4], flat.module.get_buffer("1.running_mean").numpy())
    flat.module(torch.randn(16, 4))
    assert not np.array_equal(flat.buffers(), kept)
    flat.set_buffers(kept)
    assert np.array_equal(flat.buffers(), kept)
    assert flat.module.get_buffer("1.num_batches_tracked").item() == 1


def test_averaged_integer_buffers_are_rounded() -> None:
    flat = FlatModel(nn.BatchNorm1d(2))
    flat.set_buffers(np.array([0.25, 0.5, 1, 2, 6.7], np.float32))
    assert flat.module.get_buffer("running_mean").tolist() == [0.25, 0.5]
    assert flat.module.get_buffer("num_batches_tracked").item() == 7


def test_a_buffer_that_a_batch_replaces_is_the_model_s() -> None:
    flat = FlatModel(Average(4))
    flat.module(torch.ones(3, 4))
    assert flat.buffers().tolist() == [1.0] * 4
    flat.set_buffers(np.full(4, 7, np.float32))
    assert flat.module.get_buffer("average").tolist() == [7.0] * 4
    flat.module(torch.ones(3, 4))
    assert flat.buffers().tolist() == [4.5] * 4


def test_a_buffer_with_the_size_of_a_batch_is_no_state() -> None:
    module = nn.Linear(2, 2)
    module.register_buffer("last", torch.zeros(1, 2))
    flat = FlatModel(module)
    module.last = torch.zeros(8, 2)
    with pytest.raises(ConfigError, match=r"buffer last was \[1, 2\], and is now \[8, 2\]"):
        flat.buffers()


def test_buffers_of_another_length_are_refused() -> None:
    with pytest.raises(ValueError, match=r"\(4,\)"):
        FlatModel(nn.BatchNorm1d(2)).set_buffers(np.zeros(4, np.float32))


def test_models_without_buffers_and_caches_that_are_no_state() -> None:
    module = nn.Linear(2, 2)
    module.register_buffer("cache", torch.zeros(5), persistent=False)
    flat = FlatModel(module)
    assert flat.buffers().shape == (0,)
    flat.set_buffers(flat.buffers())


def test_two_models_share_only_what_does_not_change() -> None:
    body, constant = nn.Linear(4, 4).requires_grad_(False), torch.ones(4)

    def model(*parts: nn.Module) -> nn.Module:
        made = nn.Sequential(body, *parts, nn.Linear(4, 2))
        made.register_buffer("constant", constant)
        return made

    held = [FlatModel(model()), FlatModel(model())]
    held[0].weights[:] = 0
    assert held[1].weights.any()
    for part, name in ((nn.Linear(4, 4), "1.weight"), (nn.BatchNorm1d(4, affine=False), "1")):
        held.append(FlatModel(model(part)))
        with pytest.raises(ConfigError, match=f"{name} belongs to another model"):
            FlatModel(model(part))


WRAPPERS = [torch.compile, nn.DataParallel]
if hasattr(torch.jit, "script"):  # not from PyTorch 2.16 on
    WRAPPERS.append(torch.jit.script)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:`torch.jit.script(_method)?` is (deprecated|not supported)")
@pytest.mark.parametrize("wrapped", WRAPPERS)
def test_wrapped_modules_are_models_like_others(wrapped: Callable[[nn.Module], nn.Module]) -> None:
    plain, flat = batchnorm(), FlatModel(wrapped(batchnorm()))
    assert flat.layout.d == sum(parameter.numel() for parameter in plain.parameters())
    assert flat.buffers().size == 16 + 16 + 1
