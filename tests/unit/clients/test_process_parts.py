"""The parts of a device's process, without a network: its edges, its data and its final model."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from hierfl.clients import enrolment, model_saving
from hierfl.clients.data_loading import TrainerLoader
from hierfl.clients.edge_access import EdgeAccess
from hierfl.clients.model_saving import DeviceModelSaver
from hierfl.config import Config, load_config
from hierfl.config.environment import EnvironmentFingerprint
from hierfl.config.kept_settings import SCREENING_KEY
from hierfl.datastats.node_comparison import OtherUnitError, explain_other_units
from hierfl.errors import ConfigError, HierflError, NodeSkipsRun
from hierfl.file_names import NodeFiles
from hierfl.learning.training.node_data import load_node_data
from hierfl.planning.plan import resolve_config
from hierfl.rounds.outcome import Outcome

HOUSE = "127.0.0.1:9101"
BARN = "127.0.0.1:9102"
REPEAT = "repeat={every: 1h}"


@pytest.fixture
def make_access(tmp_path):
    def make(*overrides: str) -> tuple[Config, EdgeAccess]:
        settings = [
            "task=reconstruction",
            "model={autoencoder: {hidden: [1]}}",
            f"data.root={tmp_path}/{{name}}",
            "data.partition.kind=own",
            "data.dataset={csv: {files: '*.csv'}}",
            f"edges=[{{name: house, address: '{HOUSE}', devices: [pi-1, pi-2]}},"
            f" {{name: barn, address: '{BARN}', devices: [pi-3]}}]",
        ]
        config = resolve_config(load_config(None, [*settings, *overrides]))
        folders = {name: tmp_path / f"{name}.model" for name in ("pi-1", "pi-2")}
        return config, EdgeAccess(config, folders)

    return make


@pytest.fixture
def edge(monkeypatch):
    """An edge that answers an enrolment with the device's own facts."""
    client = Mock()
    client.query_parent.return_value.key = bytes(32)
    monkeypatch.setattr(enrolment, "EnrolmentClient", lambda **options: client)
    monkeypatch.setattr(enrolment, "enrol_with_facts", lambda client, facts, *rest: facts)
    return client


def test_a_moved_device_asks_its_last_edge_first(make_access):
    _, access = make_access("failover={after: 30}")
    access.prefer_edge("pi-1", "barn")
    assert [option["address"] for option in access.list_edge_options("pi-1")] == [BARN, HOUSE]
    assert [option["address"] for option in access.list_edge_options("pi-2")] == [HOUSE, BARN]


def test_an_error_in_the_data_stays_on_the_device(make_access, edge, caplog):
    config, access = make_access(REPEAT)
    load = Mock(side_effect=HierflError("bad cell 'Alice'"))
    assert enrolment.load_data_or_skip_run(config, "pi-1", access.upstream["pi-1"], load) is None
    edge.sit_out.assert_called_once_with("its data cannot be used; its log says why")
    assert [record.name for record in caplog.records if "Alice" in record.message] == [
        "hierfl.clients.enrolment"
    ]


def test_an_unreachable_edge_does_not_hide_an_error_in_the_data(make_access, edge):
    config, access = make_access()
    edge.sit_out.side_effect = HierflError("unreachable")
    load = Mock(side_effect=HierflError("bad cell"))
    with pytest.raises(HierflError, match="bad cell"):
        enrolment.load_data_or_skip_run(config, "pi-1", access.upstream["pi-1"], load)


@pytest.mark.parametrize(("overrides", "error"), [([], ConfigError), ([REPEAT], NodeSkipsRun)])
def test_a_process_ends_only_when_no_device_has_a_privacy_budget(
    make_access, edge, monkeypatch, tmp_path, overrides, error
):
    ledger = Mock()
    spent = ConfigError("privacy.total_epsilon", "is spent")
    ledger.check_run_fits.side_effect = [spent, None, spent]
    monkeypatch.setattr("hierfl.clients.data_loading.PrivacyLedger", Mock(return_value=ledger))
    config, access = make_access(*overrides)
    loader = TrainerLoader(config, access, tmp_path)
    loader.open_ledgers()
    assert [*loader.ledgers] == [*access.upstream] == ["pi-2"]
    edge.sit_out.assert_called_once()
    with pytest.raises(error):
        TrainerLoader(config, access, tmp_path).open_ledgers()


@pytest.mark.medium
def test_samples_are_recorded_at_the_first_vote_only(make_access, edge, tmp_path):
    config, access = make_access("data.validation=0.2")
    for name in access.upstream:
        (tmp_path / name).mkdir()
        rows = "".join(f"{i * 37 % 101},{i * i % 103}\n" for i in range(100))
        (tmp_path / name / "log.csv").write_text(f"a,b\n{rows}")
    loader = TrainerLoader(config, access, tmp_path)
    record = NodeFiles(tmp_path, "pi-1").trained_samples
    assert [*loader.load_trainers()] == ["pi-1", "pi-2"]
    assert not record.exists()
    loader.save_trained_samples("pi-1")
    assert record.exists()
    record.unlink()
    loader.save_trained_samples("pi-1")
    assert not record.exists()


@pytest.mark.parametrize(
    ("keep", "run_id", "outcome", "at_once", "later"),
    [
        (True, "run", Outcome.HELD, [Outcome.HELD, "finished"], []),
        (True, "run", Outcome.MISSED, [], [Outcome.MISSED, "finished"]),
        (True, "", Outcome.HELD, [], [Outcome.MISSED, "finished"]),
        (False, "run", Outcome.MISSED, ["finished"], []),
    ],
)
def test_a_run_is_finished_after_its_model_and_downloads_come_last(
    make_access, monkeypatch, tmp_path, keep, run_id, outcome, at_once, later
):
    events = []
    monkeypatch.setattr(
        model_saving.ModelKeeper, "conclude_run", lambda self, given, *rest: events.append(given)
    )
    config, access = make_access()
    device = Mock(config=config, run_id=run_id, finish_run=lambda: events.append("finished"))
    device.find_outcome.return_value = outcome
    saver = DeviceModelSaver(config, access, tmp_path, {"pi-1": tmp_path / "pi-1.model"}, keep)
    saver.add_device("pi-1", device, Mock())
    saver.finish_device("pi-1", 3)
    assert events == at_once
    saver.fetch_missed_models()
    assert events == at_once + later


@pytest.mark.medium
def test_a_device_in_fahrenheit_sits_out_unless_the_run_has_no_screening(
    make_access, edge, monkeypatch, tmp_path
):
    config, access = make_access(REPEAT)
    celsius = np.random.default_rng(0).normal(21, 1, (300, 2))
    for name, rows in (("pi-1", celsius), ("pi-2", celsius * 1.8 + 32)):
        (tmp_path / name).mkdir()
        np.savetxt(tmp_path / name / "log.csv", rows, "%.2f", ",", header="T,b", comments="")
    usual, odd = (load_node_data(config, name) for name in access.upstream)
    reasons = explain_other_units(config, {"pi-1": usual.facts, "pi-2": odd.facts})
    assert [*reasons] == ["pi-2"] and "real_values" in reasons["pi-2"]
    cloud = Mock(return_value="")
    monkeypatch.setattr(enrolment, "query_cloud_environment", cloud)
    arguments = "pi-2", odd, usual.facts, access.upstream["pi-2"], None
    assert not enrolment.compare_or_skip_run(config, *arguments)
    edge.sit_out.assert_called_once()
    once = config.model_copy(update={"repeat": None})
    with pytest.raises(OtherUnitError):
        enrolment.compare_or_skip_run(once, *arguments)
    cloud.return_value = EnvironmentFingerprint(options={SCREENING_KEY: "none"}).to_text()
    assert enrolment.compare_or_skip_run(once, *arguments)
