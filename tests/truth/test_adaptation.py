"""With `adapt`, devices get the better of two worlds. The truth is scikit-learn on new samples."""

from __future__ import annotations

import json

import numpy as np
import pytest
from sklearn import metrics
from sklearn.linear_model import LinearRegression, LogisticRegression

import hierfl
from tests.support.suite.expected_warnings import (
    NO_BETTER_THAN_BASELINE,
    UNCOVERED_CLASS,
    allow_warnings,
)
from tests.truth.answers import run_command
from tests.truth.sites import draw_rows, make_site_topology, read_description, write_rows

TASKS = ["classification", pytest.param("regression", marks=pytest.mark.slow)]
REFERENCES = {"classification": LogisticRegression, "regression": LinearRegression}
SCORES = {"classification": metrics.accuracy_score, "regression": metrics.r2_score}

CONTRADICTING = {"a": [1, 1, 0], "b": [-1, -1, 0], "c": [0, -1, 1]}
MAX_GAP = 0.025


def draw_devices(weights, count, task="classification", seed=0):
    return {
        name: draw_rows(seed + number, count, weights[name], task)
        for number, name in enumerate(weights)
    }


def score_model(model, rows):
    return SCORES[model.config.task](rows[1], model.predict(rows[0]))


@pytest.mark.medium
@pytest.mark.parametrize("task", TASKS)
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_devices_that_contradict_each_other_are_as_good_as_alone(task, tmp_path):
    devices = draw_devices(CONTRADICTING, 400, task)
    topology = make_site_topology(tmp_path, devices, task)
    run = hierfl.run(topology, out=tmp_path / "run", progress=False)
    scores = []
    for name, new in draw_devices(CONTRADICTING, 4000, task, seed=50).items():
        scores.append(score_model(hierfl.load_model(run.folder, name=name), new))
        assert scores[-1] > REFERENCES[task]().fit(*devices[name]).score(*new) - MAX_GAP, name
    record = run.summary["adaptation"]
    assert record["metrics"]["common"] == pytest.approx(run.summary["metrics"], rel=1e-4)
    assert record["metrics"]["used"][record["metric"]] == pytest.approx(np.mean(scores), abs=0.04)


@pytest.mark.slow
@pytest.mark.parametrize("task", TASKS)
@allow_warnings(UNCOVERED_CLASS)
def test_devices_with_few_similar_samples_are_as_good_as_pooled(task, tmp_path):
    weights = np.linspace(-1, 1, 10)
    devices = draw_devices(dict.fromkeys("abcdefg", weights), 30, task)
    for name, rows in devices.items():
        write_rows(tmp_path / "data" / name, rows)
    run_command("init", tmp_path / "few", "--data", tmp_path / "data", "--target", "y")
    run = hierfl.run(tmp_path / "few/topology.yaml", runtime="memory", out=tmp_path / "run")
    assert run.summary["adaptation"]["samples"]
    new = draw_rows(50, 4000, weights, task)
    pooled = REFERENCES[task]().fit(*map(np.concatenate, zip(*devices.values(), strict=True)))
    scores = [score_model(hierfl.load_model(run.folder, name=name), new) for name in devices]
    assert np.mean(scores) > pooled.score(*new) - MAX_GAP


@pytest.mark.slow
@allow_warnings(UNCOVERED_CLASS)
def test_a_linear_model_on_few_similar_samples_is_as_good_as_pooled(tmp_path):
    """With the 100 steps of the other tests, the common model has not converged."""
    weights = np.linspace(-1, 1, 10)
    devices = draw_devices(dict.fromkeys("abcdefg", weights), 30)
    topology = make_site_topology(tmp_path, devices).replace("model=linear", "algorithm.rounds=20")
    run = hierfl.run(topology, out=tmp_path / "run", progress=False)
    new = draw_rows(50, 4000, weights)
    pooled = LogisticRegression().fit(*map(np.concatenate, zip(*devices.values(), strict=True)))
    for name in devices:
        score = score_model(hierfl.load_model(run.folder, name=name), new)
        assert score > pooled.score(*new) - MAX_GAP, name


@pytest.mark.slow
@pytest.mark.timeout(600)
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_labels_that_are_noise_score_at_chance_and_show_no_gain(tmp_path):
    """The best of three would score about 0.6 on 20 samples."""
    devices = draw_devices({f"pi-{number}": np.zeros(8) for number in range(30)}, 100)
    topology = make_site_topology(tmp_path, devices).replace("evaluate.keep_best=true")
    record = hierfl.run(topology, out=tmp_path / "run", progress=False).summary["adaptation"]
    for figures in record["metrics"].values():
        assert figures["accuracy"] == pytest.approx(0.5, abs=3 * np.sqrt(0.25 / record["samples"]))
    assert record["versus_alone"]["better"] <= 4


@pytest.mark.parametrize("with_onnx", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.medium
def test_a_device_keeps_a_fault_that_only_others_have_had(with_onnx, tmp_path):
    def draw_machine(seed, sign, faults):
        inputs, labels = draw_rows(seed, 400, [sign, sign, 0])
        inputs[:faults, 2] += 6
        return inputs, np.where(np.arange(400) < faults, "fault", labels)

    devices = {
        "a": draw_machine(0, 1, 80),
        "b": draw_machine(1, 1, 80),
        "c": draw_machine(2, -1, 0),
    }
    run = hierfl.run(make_site_topology(tmp_path, devices), out=tmp_path / "run", progress=False)
    assert read_description(run.folder, "c")["holds"] == "adapted"
    inputs, labels = draw_machine(3, -1, 100)
    model = hierfl.load_model(run.folder, name="c")
    answers = model.predict(inputs)
    assert metrics.recall_score(labels, answers, average=None).min() > 0.85
    assert {*answers[hierfl.load_model(run.folder).predict(inputs) == "fault"]} == {"fault"}
    if with_onnx:
        runtime = pytest.importorskip("onnxruntime")
        pytest.importorskip("onnxscript")
        export = ["export", run.folder, "--name", "c", "--out"]
        run_command(*export, tmp_path / "c.onnx", "--standardize")
        session = runtime.InferenceSession(tmp_path / "c.onnx")
        (logits,) = session.run(None, {"input": inputs.astype(model.facts.dtype)})
        assert [*np.array(model.facts.labels)[logits.argmax(1)]] == [*answers]
        run_command(*export, tmp_path / "copy")
        assert [*hierfl.load_model(tmp_path / "copy").predict(inputs)] == [*answers]


@pytest.mark.parametrize("scaling", ["federation", pytest.param("device", marks=pytest.mark.slow)])
@pytest.mark.medium
def test_a_new_device_is_as_good_as_alone(scaling, tmp_path, capsys, caplog):
    topology = make_site_topology(tmp_path, {"a": draw_rows(0, 200, [1, 1, 0])})
    topology = topology.replace(f"data.standardize={scaling}", adapt=False)
    run = hierfl.run(topology, out=tmp_path / "run", progress=False)
    inputs, labels = draw_rows(1, 4400, [-1, 0, 1])
    if scaling == "device":
        inputs += 20
    rows = inputs[:400], labels[:400]
    new = inputs[400:], labels[400:]
    data = write_rows(tmp_path / "shed", rows)
    run_command("adapt", run.folder, "--data", data, "--out", tmp_path / "shed.model")
    assert " with the common model" in capsys.readouterr().out and "standardize" not in caplog.text
    score = score_model(hierfl.load_model(tmp_path / "shed.model"), new)
    assert score > LogisticRegression().fit(*rows).score(*new) - MAX_GAP


@pytest.mark.slow
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_compare_has_the_scores_of_alone_and_pooled(tmp_path):
    weights = {"a": [1, 1], "b": [1, -1]}
    devices = draw_devices(weights, 2000)
    topology = make_site_topology(tmp_path, devices)
    out = tmp_path / "runs"
    hierfl.compare(topology, algorithms="ef-muon", seeds=1, out=out, references=True)
    new = draw_rows(50, 4000, weights["a"])
    pooled = [*map(np.concatenate, zip(*devices.values(), strict=True))]
    table = json.loads((out / "table.json").read_text())["references"]
    for kind, rows in {"alone": devices["a"], "pooled": pooled}.items():
        expected = LogisticRegression().fit(*rows).score(*new)
        assert table[kind]["accuracy"]["topology"]["mean"] == pytest.approx(expected, abs=0.04)
    for ending in ("md", "csv", "tex"):
        assert "each device alone" in (out / f"table.{ending}").read_text()
