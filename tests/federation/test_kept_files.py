"""The files that a run leaves at the cloud and on devices."""

import json
import os
from concurrent.futures import CancelledError

import pytest

import hierfl
from hierfl.clients.adaptation import complete_fetched_model
from hierfl.learning.adaptation.candidates import CandidateTrainer
from tests.truth.sites import draw_rows, make_site_topology

pytestmark = pytest.mark.medium


@pytest.fixture
def topology(tmp_path):
    devices = {name: draw_rows(i, 150, [1, 1]) for i, name in enumerate("ab")}
    return make_site_topology(tmp_path, devices).replace("algorithm.rounds=2", "adapt=false")


def test_results_are_synced_before_the_summary(topology, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor)))
    hierfl.run(topology, out=tmp_path / "run", progress=False)
    order = {(status.st_ino, status.st_size): place for place, status in enumerate(synced)}

    def find_sync(name):
        status = (tmp_path / "run" / name).stat()
        return order[status.st_ino, status.st_size]

    for name in ("model.safetensors", "model.json", "facts.json", "metrics.jsonl", "report.html"):
        assert find_sync(name) < find_sync("summary.json")


def test_a_fetched_model_becomes_the_one_that_the_device_would_have_saved(topology, tmp_path):
    topology = topology.replace("data.standardize=device")
    run = hierfl.run(topology, out=tmp_path / "run", progress=False)
    complete_fetched_model(run.config, "a", tmp_path / "a.model", run.folder)
    fetched, saved = (
        hierfl.load_model(tmp_path / "a.model"),
        hierfl.load_model(run.folder, name="a"),
    )
    assert fetched.facts.inputs == saved.facts.inputs
    inputs = draw_rows(9, 50, [1, 1])[0]
    assert (fetched.scores(inputs)["probability"] == saved.scores(inputs)["probability"]).all()


@pytest.mark.parametrize("failure", [None, CancelledError, MemoryError])
def test_a_device_goes_on_with_its_model_until_the_next_is_adapted(
    topology, tmp_path, monkeypatch, failure
):
    topology = topology.replace("adapt={steps: 5}")
    first = hierfl.run(topology, out=tmp_path / "first", progress=False)
    second = hierfl.run(
        topology.replace("algorithm.rounds=3"), out=tmp_path / "second", progress=False
    )
    description = next(first.folder.rglob("a.model")) / "model.json"
    before = description.read_text()
    choose_model = CandidateTrainer.choose_model
    meanwhile = []

    def watch_and_choose(candidates):
        meanwhile.append(description.read_text())
        if failure:
            raise failure
        return choose_model(candidates)

    monkeypatch.setattr(CandidateTrainer, "choose_model", watch_and_choose)
    complete_fetched_model(second.config, "a", description.parent, second.folder)
    after = json.loads(description.read_text())
    assert meanwhile == [before]
    assert after["round"] == (2 if failure is CancelledError else 3)
    assert ("adaptation" in after) == (failure is not MemoryError)
