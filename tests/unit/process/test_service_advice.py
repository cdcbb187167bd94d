"""The advice of a deployed node names what works from the owner's machine."""

import pytest

from hierfl.config import load_config
from hierfl.errors import ConfigError, DataError
from hierfl.link.responder import log_failure
from hierfl.link.roster import ChildRecord
from hierfl.process.program import SERVICE_VARIABLE
from hierfl.process.service_advice import add_service_advice
from hierfl.rounds.model_holders import check_start_model
from hierfl.runs.resume import check_resumable


def test_options_are_explained_only_under_a_service(monkeypatch):
    hint = "It is data.root; change it with --set data.root=FOLDER"
    assert add_service_advice(DataError("no folder", hint)).hint == hint
    monkeypatch.setenv(SERVICE_VARIABLE, "1")
    advice = add_service_advice(DataError("no folder", hint)).hint
    assert "hosts.yaml" in advice and "hierfl deploy TOPOLOGY --apply" in advice
    assert add_service_advice(DataError("no rows")).hint is None


def test_a_missing_file_is_explained_by_the_rules_of_git(monkeypatch, caplog, tmp_path):
    failure = "lab:build failed:\n  FileNotFoundError: No such file or directory: 'lab/gain.json'"
    assert add_service_advice(DataError(failure)).hint is None
    monkeypatch.setenv(SERVICE_VARIABLE, "1")
    assert "include_files" in add_service_advice(DataError(failure)).hint
    with pytest.raises(FileNotFoundError) as caught:
        (tmp_path / "gain.json").read_text()
    log_failure(caught.value, "a message of an app")
    assert "include_files" in caplog.text


def test_a_deployed_cloud_advises_no_option_of_its_own_command(monkeypatch, tmp_path):
    monkeypatch.setenv(SERVICE_VARIABLE, "1")
    config = load_config(None, ["repeat={every: 24h}", "edges=[{name: hall, devices: [pi]}]"])
    child = ChildRecord.__new__(ChildRecord)
    child.model_holders = {"repeated_model_at": "pi"}
    with pytest.raises(ConfigError) as caught:
        check_start_model(config, tmp_path / "runs/1", [child])
    assert "`hierfl deploy train TOPOLOGY --accept-loss`" in caught.value.hint
    assert "start_from: DIR/nodes/pi.model" in caught.value.hint
    (tmp_path / "model.safetensors").write_text("weights")
    with pytest.raises(ConfigError) as caught:
        check_resumable(config, tmp_path, ["cloud"], accept_loss=False)
    assert "--accept-loss" not in caught.value.hint and "--fresh" in caught.value.hint
