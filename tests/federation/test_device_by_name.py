"""`--name` and `load_model(name=...)` select the model of one device."""

import json
import shutil
from pathlib import Path

import pytest

from hierfl import load_model, run
from hierfl.cli import results
from hierfl.errors import ConfigError
from tests.federation.offset_sensors import write_offset_sensors
from tests.support.suite.expected_warnings import DIFFERENT_UNITS, expect_warnings

ROWS_OF_B = {"level": [29, 31]}


@pytest.fixture
def settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return write_offset_sensors(tmp_path) | {"name": "levels"}


@pytest.mark.medium
def test_commands_and_python_use_the_scaling_of_the_device(settings, capsys, caplog):
    run(settings, out="runs/1", progress=False)
    for folder in ("runs/1", "runs", "runs/1/checkpoints/b.model"):
        assert [*load_model(folder, name="b").predict(ROWS_OF_B)] == ["down", "up"]
    Path("new.csv").write_text("level,state\n29,down\n31,up\n")
    results.predict(Path("runs"), [Path("new.csv")], name="b", last=True)
    assert "1,down" in capsys.readouterr().out
    results.evaluate(Path("runs"), Path("new.csv"), name="b", best=True)
    assert "accuracy 1\n" in capsys.readouterr().out
    results.export(Path("runs"), Path("b.pt"), name="b")
    assert "b.model" in capsys.readouterr().err
    assert "data.standardize: device" not in caplog.text


def test_another_model_is_never_taken_instead(settings):
    run(settings, out="run", progress=False)
    with pytest.raises(ConfigError, match="no device named 'e'"):
        load_model("run", name="e")
    with pytest.raises(ConfigError, match="holds a single model"):
        load_model("run/checkpoints/a.model", name="b")
    kept = Path(shutil.move("run/checkpoints", ".hierfl/levels"), "b.model", "model.json")
    assert [*load_model("run", name="b").predict(ROWS_OF_B)] == ["down", "up"]
    kept.write_text(json.dumps(json.loads(kept.read_text()) | {"round": 2}))
    with pytest.raises(ConfigError, match="only its model after round 2"):
        load_model("run", best=False, name="b")
    kept.write_text(json.dumps(json.loads(kept.read_text()) | {"model_sha256": "of another run"}))
    with pytest.raises(ConfigError, match="not on this machine"):
        load_model("run", name="b")


@pytest.mark.medium
@expect_warnings(DIFFERENT_UNITS)
def test_devices_without_own_parts_have_the_common_model(settings):
    settings["data"]["standardize"] = "federation"
    run(settings | {"evaluate": {"keep_best": True}}, out="run", progress=False)
    assert load_model("run", name="b").file == "best.safetensors"
    assert load_model("run", best=False, name="b").file == "model.safetensors"
