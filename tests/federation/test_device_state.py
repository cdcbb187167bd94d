"""A device's scaling and the buffers of its personal layers stay with the device."""

import pytest
import torch
from torch import nn

from hierfl import load_model, run
from hierfl.errors import ConfigError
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
def test_device_models_have_their_scaling_and_others_ask_for_it(topology, tmp_path):
    folder = tmp_path / "run"
    run(topology, out=folder, progress=False)
    check_predictions(folder)
    export_model(load_model(folder / "checkpoints" / "b.model"), tmp_path / "own")
    assert [*load_model(tmp_path / "own").predict({"level": [29, 31]})] == ["down", "up"]
    export_model(load_model(folder), tmp_path / "pooled")
    assert not (tmp_path / "pooled" / "scores.onnx").exists()
    for pooled in map(load_model, (folder, tmp_path / "pooled")):
        with pytest.raises(ConfigError, match="cannot scale new readings"):
            pooled.predict({"level": [29]})
        for file in ("model.pt", "model.onnx"):
            with pytest.raises(ConfigError, match="cannot scale new readings"):
                export_model(pooled, tmp_path / file)


@pytest.mark.medium
def test_the_scaling_of_a_single_device_is_the_common_one(topology, tmp_path):
    topology["edges"] = [{"name": "east", "devices": ["b"]}]
    run(topology, out=tmp_path / "run", progress=False)
    rows = {"level": [29.9, 30.1]}
    common = load_model(tmp_path / "run").scores(rows)["probability"]
    own = load_model(tmp_path / "run", name="b").scores(rows)["probability"]
    assert common == pytest.approx(own, rel=1e-4)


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
