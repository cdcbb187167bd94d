"""The step after the last round, in whole federations."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

import hierfl
from hierfl.config import load_config
from hierfl.errors import HierflError
from hierfl.learning.adaptation.new_device import make_new_device_config
from hierfl.preflight.describe import print_config_summary
from hierfl.protocol.adaptation_sums import AdaptationSums
from hierfl.runs.repeated import NextRun
from tests.support.suite.expected_warnings import (
    NOTHING_HELD_OUT,
    UNCHANGED_PARAMETERS,
    allow_warnings,
    expect_warnings,
)
from tests.truth.answers import run_command
from tests.truth.sites import draw_rows, make_site_topology, read_description, write_rows

SHORT = ["algorithm.rounds=3", "algorithm.edge_steps=8", "adapt.steps=40"]
TWO_EDGES = "[{name: east, devices: [a, b]}, {name: west, devices: [odd]}]"
NOISE = "privacy={kind: sign-dp, epsilon: 500, delta: 0.0001, sample_rate: 0.05}"


@pytest.fixture
def topology(tmp_path):
    signs = {"a": 1, "b": 1, "odd": -1}
    devices = {name: draw_rows(i, 150, [signs[name]] * 2) for i, name in enumerate(signs)}
    return make_site_topology(tmp_path, devices).replace(*SHORT)


def check_odd_device_has_its_own_model(run):
    assert read_description(run.folder, "odd")["holds"] != "common"
    inputs, labels = draw_rows(9, 200, [-1, -1])
    assert (hierfl.load_model(run.folder, name="odd").predict(inputs) == labels).mean() > 0.8


@pytest.mark.medium
def test_the_common_model_is_unchanged_and_the_comparison_is_shown(topology, tmp_path, capsys):
    plain = hierfl.run(topology.replace(adapt=False), out=tmp_path / "plain", progress=False)
    run = hierfl.run(topology, out=tmp_path / "run")
    for key in ("model_sha256", "bytes", "metrics"):
        assert run.summary[key] == plain.summary[key]
    figure = f", {plain.summary['accuracy']:.2%} with the common model and "
    assert figure in capsys.readouterr().out and figure in (run.folder / "report.html").read_text()
    check_odd_device_has_its_own_model(run)
    start = topology.replace(start_from=str(run.folder / "checkpoints" / "odd.model")).config
    assert start.start_from.read_bytes() == (plain.folder / "model.safetensors").read_bytes()
    text = io.StringIO()
    print_config_summary(run.config, text)
    assert "40 gradients to adapt the model, and 24 to train alone" in text.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        [f"edges=[{{name: north, rounds: 2, edges: {TWO_EDGES}}}]", "evaluate.keep_best=true"],
        [f"edges={TWO_EDGES}", "mobility={probability: 0.5}"],
        ["personal=['1.bias']", "data.standardize=device", "adapt={alone: false}"],
        ["speeds={'*': 10ms}", "evaluate.stop_at=5"],
    ],
    ids=["regions", "mobility", "personal", "simulated"],
)
def test_each_device_counts_once(keys, topology, tmp_path):
    run = hierfl.run(topology.replace(*keys), out=tmp_path / "run", progress=False)
    record = run.summary["adaptation"]
    assert sum(record["uses"].values()) == 3
    assert record["samples"] == run.summary["evaluated_on"]["samples"]
    assert ("alone" in record["metrics"]) == run.config.adapt.alone
    check_odd_device_has_its_own_model(run)


@pytest.mark.medium
def test_secure_sums_compare_models_below_a_region_with_several_rounds(topology, tmp_path):
    edges = "edges=[{name: north, rounds: 2, edges: [{name: east, devices: [a, b, odd]}]}]"
    masked = topology.replace(edges, "privacy={kind: secure-sum}", "adapt.alone=false")
    summary = hierfl.run(masked, out=tmp_path / "run", progress=False).summary
    assert sum(summary["adaptation"]["uses"].values()) == 3
    assert summary["adaptation"]["samples"] == summary["evaluated_on"]["samples"]


@pytest.mark.slow
def test_devices_adapt_with_overlap(topology, tmp_path):
    write_rows(tmp_path / "data" / "cloud", draw_rows(7, 50, [1, 1]))
    run = hierfl.run(topology.replace("overlap.rounds=1"), out=tmp_path / "run", progress=False)
    check_odd_device_has_its_own_model(run)


@pytest.mark.medium
@allow_warnings(UNCHANGED_PARAMETERS)  # the noisy votes on a bias can cancel out
def test_with_noise_no_figure_leaves_a_device(topology, tmp_path, monkeypatch):
    keys = [NOISE, "data.standardize=none"]
    received = []
    parse = AdaptationSums.from_status
    monkeypatch.setattr(AdaptationSums, "from_status", lambda s: received.append(s) or parse(s))
    private = topology.replace(*keys, "algorithm.name=hier-signsgd", "adapt={alone: false}")
    run = hierfl.run(private, out=tmp_path / "run", progress=False)
    assert received and not any(
        report.evaluated or report.counts or report.progress for report in received
    )
    check_odd_device_has_its_own_model(run)


@pytest.mark.slow
def test_repeated_runs_go_on_from_the_common_model(topology, tmp_path):
    hashes = []
    for adapt in (False, True):
        repeat = {"every": "1s", "accept_worse": True}
        config = topology.replace(adapt=adapt, personal=["1.bias"], repeat=repeat).config
        for _ in range(2):
            planned = NextRun.from_config(config, tmp_path / str(adapt))
            run = hierfl.run(planned.config, out=planned.folder, progress=False)
        hashes.append(run.summary["model_sha256"])
    assert hashes[0] == hashes[1]
    check_odd_device_has_its_own_model(run)


@expect_warnings(NOTHING_HELD_OUT)
def test_without_held_out_samples_devices_keep_the_common_model(topology, tmp_path, capsys):
    run = hierfl.run(topology.replace("data.validation=0"), out=tmp_path / "run")
    assert "no comparison from 3 of 3 devices" in capsys.readouterr().out
    assert read_description(run.folder, "odd")["model_sha256"] == run.summary["model_sha256"]


def test_a_new_device_needs_data_that_fit(topology, tmp_path):
    run = hierfl.run(topology.replace(adapt=False), out=tmp_path / "run", progress=False)
    for problem, text in {
        "lacks the targets": "x0,x1\n1,2\n3,4\n",
        "x1": "x0,y\n1,low\n3,high\n",
        "class 'broken'": "x0,x1,y\n1,2,low\n3,4,broken\n",
    }.items():
        (tmp_path / "new.csv").write_text(text)
        with pytest.raises(HierflError, match=problem):
            run_command(
                "adapt", run.folder, "--data", tmp_path / "new.csv", "--out", tmp_path / "m"
            )


@pytest.mark.medium
def test_a_lost_comparison_with_training_alone_is_not_repeated(topology, tmp_path):
    config = topology.replace(repeat={"every": "1s", "accept_worse": True}).config
    nights = []
    for _ in range(2):
        planned = NextRun.from_config(config, tmp_path / "runs")
        run = hierfl.run(planned.config, out=planned.folder, progress=False)
        nights.append([read_description(run.folder, name) for name in ("a", "b", "odd")])
    assert any(first["holds"] != "alone" for first in nights[0])
    for first, second in zip(*nights, strict=True):
        assert "alone" in first["adaptation"]["metrics"]
        assert ("alone" in second["adaptation"]["metrics"]) == (first["holds"] == "alone")


def test_the_data_of_a_new_device_are_relative_to_the_current_folder(tmp_path, monkeypatch):
    for folder in ("shed", "project/shed"):
        (tmp_path / folder).mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    config = load_config(None, ["folder=project"])
    assert make_new_device_config(config, Path("shed"), []).data.root == tmp_path / "shed"
