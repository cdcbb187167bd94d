"""The models for windows: what they tell apart, their conversion and their export."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.learning.data.types import ModelShapes
from hierfl.learning.models.layer_conversion import ValueMap, convert_network
from hierfl.learning.models.window_models import compute_moments
from hierfl.learning.models.zoo import BUILTIN_MODELS

both_models = pytest.mark.parametrize("name", ["signal", "trend"])
all_models = pytest.mark.parametrize("name", ["signal", "trend", "statistics"])


def build(name, *shape, is_random=False):
    torch.manual_seed(0)
    model = BUILTIN_MODELS[name](ModelShapes(shape, 2, (2,)))
    for parameter in model.parameters() if is_random else ():
        parameter.data += torch.randn_like(parameter) / 10
    return model


def test_the_first_moments_are_numpys_mean_and_slope():
    values = np.random.default_rng(0).normal(size=(50, 3)).cumsum(0)
    mean, slope = compute_moments(torch.from_numpy(values)[None], 2)[0].numpy()
    assert mean == pytest.approx(values.mean(0))
    assert slope == pytest.approx(np.polyfit(range(50), values, 1)[0] * 50 / 12**0.5, rel=1e-3)


WAVES = {
    "strength": lambda angle, kind: [(1 + kind / 2) * angle.sin()],
    "frequency": lambda angle, kind: [((3 + kind / 2) * angle).sin()],
    "shape": lambda angle, kind: [angle.sin() + (kind - 0.5) * (2 * angle).sin()],
    "phase": lambda angle, kind: [angle.sin(), (angle + kind - 0.5).sin()],
}


@pytest.mark.medium
@pytest.mark.parametrize("difference", WAVES)
def test_signal_tells_waves_apart(difference):
    torch.manual_seed(1)
    classes = torch.arange(300) % 2
    angle = 0.5 * torch.arange(48) + 20 * torch.rand(300, 1)
    waves = torch.stack(WAVES[difference](angle, classes[:, None]), 2)
    waves += torch.randn_like(waves) / 5
    model = build("signal", *waves.shape[1:])
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for batch in torch.randint(200, (100, 32)):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(waves[batch]), classes[batch]).backward()
        optimizer.step()
    assert (model.eval()(waves[200:]).argmax(1) == classes[200:]).float().mean() > 0.9


@both_models
@pytest.mark.parametrize("shape", [(1, 1), (2, 3), (70,)])
def test_short_and_constant_windows_have_finite_gradients(name, shape):
    model = build(name, *shape, is_random=True)
    model(torch.ones(1, *shape)).sum().backward()
    assert all(parameter.grad.isfinite().all() for parameter in model.parameters())


@all_models
def test_columns_can_be_moved_scaled_added_and_dropped(name):
    former = build(name, 20, 3, is_random=True).eval()
    new = build(name, 20, 4).eval()
    sources = 3 * torch.arange(20)[:, None] + torch.tensor([2, 0, 0, 0])
    sources[:, [1, 3]] = ABSENT_COLUMN
    factor, offset = (
        torch.tensor([[8, 1, 0.1, 1], [1, 0, -2, 0]]).double()[:, None].expand(2, 20, 4)
    )
    inputs = ValueMap(sources, factor, offset, (20, 3))
    new.load_state_dict(convert_network(former, new, inputs, None, True))
    # In quiet windows, the floor of the variances matters.
    windows = torch.randn(3, 20, 4) * torch.tensor([1, 0.01, 0])[:, None, None]
    old = torch.stack([windows[..., 2] / 10 - 2, 0 * windows[..., 1], 8 * windows[..., 0] + 1], 2)
    torch.testing.assert_close(new(windows), former(old), atol=1e-3, rtol=0)


@pytest.mark.slow
@all_models
@pytest.mark.filterwarnings(r"ignore:`isinstance\(treespec, LeafSpec\)` is deprecated")
def test_onnx_computes_the_same(name, tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    model = build(name, 70, 3, is_random=True).eval()
    windows = torch.randn(4, 70, 3) * torch.tensor([1, 0.01, 0])
    torch.onnx.export(model, (windows,), tmp_path / "m.onnx", input_names=["x"], dynamo=True)
    outputs = runtime.InferenceSession(tmp_path / "m.onnx").run(None, {"x": windows.numpy()})[0]
    assert outputs == pytest.approx(model(windows).detach().numpy(), abs=1e-4)
