"""A device's scaling and the buffers of its personal layers stay with the device."""

import pytest
import torch
from torch import nn

from hierfl import load_model, run
from hierfl.learning.inference.export import export_model
from tests.federation.offset_sensors import OFFSETS, write_offset_sensors
from tests.support.suite.expected_warnings import (
    DIFFERENT_UNITS,
    NO_BETTER_THAN_BASELINE,
    allow_warnings,
)


def build(facts):
    return nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 2))


@pytest.fixture
def topology(tmp_path):
    return write_offset_sensors(tmp_path)


def check_predictions(folder):
    for name, offset in OFFSETS.items():
        model = load_model(folder / "checkpoints" / f"{name}.model")
        assert [*model.predict({"level": [offset - 1, offset + 1]})] == ["down", "up"]


@pytest.mark.slow  # exports an ONNX graph
def test_device_models_have_their_scaling_and_others_warn(topology, tmp_path, caplog):
    folder = tmp_path / "run"
    run(topology, out=folder, progress=False)
    check_predictions(folder)
    export_model(load_model(folder / "checkpoints" / "b.model"), tmp_path / "own")
    load_model(tmp_path / "own")
    assert "data.standardize: device" not in caplog.text
    export_model(load_model(folder), tmp_path / "pooled")
    load_model(tmp_path / "pooled")
    assert caplog.text.count("data.standardize: device") == 2


@pytest.mark.slow
@allow_warnings(DIFFERENT_UNITS, NO_BETTER_THAN_BASELINE)
def test_a_personal_batch_norm_keeps_the_mean_of_its_device(topology, tmp_path):
    topology["data"]["standardize"] = "none"
    topology |= {
        "model": "tests.federation.test_device_state:build",
        "personal": ["0.weight", "0.bias"],
    }
    assert run(topology, out=tmp_path / "run", progress=False).summary["accuracy"] > 0.8
    check_predictions(tmp_path / "run")
    for name, offset in OFFSETS.items():
        module = load_model(tmp_path / "run" / "checkpoints" / f"{name}.model").model()
        assert torch.allclose(module[0].running_mean, torch.tensor(float(offset)), atol=0.5)

    topology["algorithm"] |= {"lr": 1e-6, "edge_steps": 1, "rounds": 1}
    run(topology | {"start_from": str(tmp_path / "run")}, out=tmp_path / "next", progress=False)
    check_predictions(tmp_path / "next")
