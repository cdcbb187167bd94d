"""An .onnx file does to raw pictures what torchvision does in the run."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

import hierfl
from hierfl.errors import ConfigError
from hierfl.learning.data.transforms import compose_transforms
from hierfl.learning.inference.export import export_model
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings

SCALE = {"ToDtype": {"dtype": "torch.float32", "scale": True}}
NORMALIZE = {"Normalize": {"mean": [0.5, 0.4, 0.3], "std": [0.1, -0.2, 0.3]}}
ANY_SIZE = [(20, 20), (33, 14), (8, 8), (5, 11), (17, 22)]


def draw_pictures(height: int, width: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(256, (40, 3, height, width), generator=generator).byte()


def load_pictures() -> hierfl.Data:
    pictures = draw_pictures(20, 20)
    classes = torch.arange(20) % 3
    return hierfl.Data((pictures[:20], classes), (pictures[20:], classes))


def train(folder: Path, transforms: list) -> hierfl.SavedModel:
    data = {"dataset": f"{__name__}:load_pictures", "transforms": transforms}
    topology = hierfl.Topology(
        model="linear",
        data=data | {"partition": {"kind": "iid"}},
        algorithm={"rounds": 1, "edge_steps": 3},
        edges=[{"name": "east", "devices": 1}],
    )
    hierfl.run(topology, runtime="memory", out=folder, progress=False)
    return hierfl.load_model(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("transforms", "sizes", "tolerance"),
    [
        ([{"Resize": {"size": [8, 8]}}], ANY_SIZE, 0.03),  # bytes are rounded differently
        (["ToImage", SCALE, {"Resize": {"size": 9}}, {"CenterCrop": {"size": 8}}], ANY_SIZE, 1e-3),
        ([{"CenterCrop": {"size": [9, 12]}}, "Grayscale"], ANY_SIZE, 0.003),
        ([{"Pad": {"padding": 2}}, SCALE, NORMALIZE], [(20, 20)], 1e-4),
        ([SCALE, {"Resize": {"size": [8, 9], "interpolation": 3}}], ANY_SIZE, 1e-3),
        ([SCALE, {"Resize": {"size": [8, 9], "antialias": False}}], ANY_SIZE, 1e-3),
    ],
)
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_a_graph_takes_raw_pictures(transforms, sizes, tolerance, tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    run = train(tmp_path / "run", transforms)
    description = export_model(run, tmp_path / "model.onnx")
    assert "applies data.transforms" in description.inputs.text
    session = runtime.InferenceSession(tmp_path / "model.onnx")
    transform = compose_transforms(run.config.data.transforms, "")
    network = run.model(standardizes=True)
    for size in sizes:
        pictures = draw_pictures(*size)[:5]
        expected = network(torch.stack([*map(transform, pictures)])).detach().numpy()
        (logits,) = session.run(None, {"input": pictures.numpy()})
        assert np.abs(logits - expected).max() < tolerance * np.abs(expected).max(), size


@pytest.mark.medium
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_a_transform_that_a_graph_cannot_hold_is_refused(tmp_path):
    pytest.importorskip("onnxscript")
    run = train(tmp_path / "run", [{"RandomInvert": {"p": 1}}])
    with pytest.raises(ConfigError, match="cannot hold RandomInvert"):
        export_model(run, tmp_path / "model.onnx")
    assert not (tmp_path / "model.onnx").exists()
