"""Which tables get windows from `init`, and which of their columns are inputs."""

from __future__ import annotations

import json

import numpy as np
import pytest

import hierfl as api
from hierfl.config.data_section import Csv
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError
from hierfl.learning.inference import predict_tables
from hierfl.scaffold.detect import DataChoices, detect_data
from tests.truth.brief_adaptation import shorten_rate_trials
from tests.unit.learning.probe_predictors import FirstValuePredictor
from tests.unit.learning.readers.recordings import (
    list_windows,
    load,
    make_readings,
    make_times,
    write_table,
)

ROWS = 1200
SORTED = np.arange(2).repeat(ROWS // 2)
RETURNING = np.tile([0, 1], 2).repeat(ROWS // 4)
NOISE = np.stack([make_readings(ROWS, seed) for seed in range(3)])
HUM = np.sin((1.5 + SORTED / 2) * np.arange(ROWS)) + NOISE / 2
SIZES = np.sort(NOISE[0].reshape(2, -1)).ravel()


def propose(folder, target, **columns):
    """Return the proposal for the folder with one more table, and the names of its inputs."""
    if columns:
        write_table(folder / "log.csv", **columns)
    proposal = detect_data(folder, "", DataChoices(target=target)).proposal
    return proposal, {*proposal.columns.features} - {target}


LABELLED = {
    "vibration": (HUM, SORTED, {}, True),
    "muscles": (NOISE - 0.3 * np.roll(NOISE, 1, 1), SORTED, {}, True),
    "noise of changing strength": (NOISE * (1 + RETURNING), RETURNING, {}, True),
    "a clock of any name": (HUM, SORTED, {"c0": np.arange(ROWS) / 50}, True),
    "a coarse clock": (HUM, SORTED, {"time": make_times(6, 0, 60_000).repeat(200)}, True),
    "an uneven clock": (HUM, SORTED, {"t_ms": (NOISE[0] ** 2).cumsum()}, True),
    "a slow log": (NOISE.cumsum(1), RETURNING, {"time": make_times(ROWS, 0, 60_000)}, False),
    "sorted by class": (NOISE * (1 + SORTED), SORTED, {}, False),
    "two sorted tables": (NOISE + RETURNING, RETURNING, {}, False),
    "sorted by class and size": (SIZES + NOISE * [[0], [0.1], [0.1]], SORTED, {}, False),
}


@pytest.mark.some(4)
@pytest.mark.parametrize("name", LABELLED)
def test_signals_get_windows_and_other_lasting_labels_a_hint(tmp_path, name):
    (a, b, c), classes, clock, has_windows = LABELLED[name]
    proposal, inputs = propose(tmp_path, "label", **clock, a=a, b=b, c=c, label=classes)
    assert ("window" in proposal.data) == has_windows
    assert has_windows or "`window: 100`" in " ".join(proposal.notes)
    assert inputs == {"a", "b", "c"}
    assert "loss" not in proposal.sections


def test_unequal_classes_are_balanced(tmp_path):
    proposal, _ = propose(tmp_path, "label", a=HUM[0], label=(np.arange(ROWS) > 1000) * 1)
    assert proposal.sections["loss"] == {"balance": True}


LIVES = [150, 180, 160, 210]
MACHINE = np.arange(len(LIVES)).repeat(LIVES)
AGE = np.concatenate([np.arange(life) for life in LIVES])
LEFT = np.repeat(LIVES, LIVES) - AGE
WEAR = (np.exp(-LEFT / 60) + make_readings(len(AGE)) / 10).round(3)


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("name", "machines", "left", "order"),
    [
        ("unit", MACHINE, LEFT.clip(max=100), slice(None)),
        ("c1", MACHINE, LEFT / (LEFT + AGE), slice(None)),
        ("tag", np.array([*"wxyz"])[MACHINE], LEFT, slice(None)),
        ("esn", MACHINE, LEFT, np.argsort(AGE, kind="stable")),
        ("cell_id", MACHINE, LEFT + make_readings(len(AGE), 1), slice(None)),
    ],
)
def test_a_remaining_life_is_predicted_from_its_machines_rows(
    tmp_path, name, machines, left, order
):
    columns = {name: machines, "c2": AGE, "wear": WEAR, "left": left}
    columns = {key: values[order] for key, values in columns.items()}
    proposal, inputs = propose(tmp_path, "left", entry=range(len(AGE)), **columns)
    assert (proposal.model, proposal.data) == ("trend", {"window": 50, "horizon": 0})
    assert proposal.settings["series"] == [name]
    assert inputs == {"c2", "wear"}


def test_the_age_is_an_input_if_each_machine_has_a_file(tmp_path):
    for number in range(len(LIVES)):
        rows = number == MACHINE
        write_table(tmp_path / f"{number}.csv", time=AGE[rows], wear=WEAR[rows], left=LEFT[rows])
    proposal, inputs = propose(tmp_path, "left")
    assert (proposal.model, inputs) == ("trend", {"time", "wear"})


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("inputs", "values", "model"),
    [
        (HUM, np.sin(np.arange(ROWS) / 200), {"signal": {"noise": 0}}),
        (HUM, HUM[0] + HUM[1], None),
        (NOISE, -np.sort(NOISE[2]), None),
        (NOISE, -np.sort(NOISE[2] * 100).round(), None),
    ],
)
def test_other_values_get_windows_only_from_vibration(tmp_path, inputs, values, model):
    assert propose(tmp_path, "load", a=inputs[0], b=inputs[1], load=values)[0].model == model


@pytest.mark.medium
def test_identifiers_and_counters_are_no_inputs(tmp_path):
    rng = np.random.default_rng(0)
    unused = {name: rng.permutation(ROWS) for name in ("id", "PatientID", "Sample code number")}
    unused |= {"instant": np.arange(ROWS) + 7, "seq": np.arange(ROWS) % 256}
    used = {name: rng.permutation(ROWS) for name in ("humid", "NO", "ACID")}
    used |= {"type_id": rng.integers(4, size=ROWS), "hour": np.arange(ROWS) % 24, "Id_A": NOISE[1]}
    assert propose(tmp_path, "load", **unused, **used, load=NOISE[0])[1] == {*used}


PADDED = {"target": "y", "series": "unit", "padding": "first"}


def test_padded_windows_end_at_each_row_and_lack_the_target(tmp_path):
    write_table(tmp_path / "log.csv", unit=[1, 2, 1, 1, 1], x=[1, 9, 2, 3, 4], y=[0, 1, 0, 1, 1])
    windows = [[1, 1, 1], [1, 1, 2], [1, 2, 3], [2, 3, 4], [9, 9, 9]]
    samples = load(tmp_path, PADDED, "regression", window=3, horizon=0).train
    inputs, targets = samples.get_batch(slice(None))
    assert (inputs.flatten(1).tolist(), targets.tolist()) == (windows, [0, 0, 1, 1, 1])
    loaded = load(tmp_path, PADDED, window=3, horizon=0)
    assert [rows for rows, _ in list_windows(loaded, loaded.train)] == windows
    with pytest.raises(ConfigError, match="padding: needs"):
        load(tmp_path, PADDED, "regression", window=3)
    with pytest.raises(ConfigError, match="given its answer"):
        load(tmp_path, {**PADDED, "features": ["x", "y"]}, "regression", window=3, horizon=0)


def test_a_followed_machine_keeps_its_rows_while_it_is_silent(tmp_path, monkeypatch):
    units = [1, 1] + [2] * 300
    file = tmp_path / "log.csv"
    write_table(file, unit=units, x=range(302))
    monkeypatch.setattr(predict_tables, "FOLLOW_POLL_INTERVAL_S", 0)
    settings = Csv(**PADDED)
    model = FirstValuePredictor(Facts(1, shape=(3, 1), columns=("x",)), settings)
    scores = predict_tables.CsvScorer(model, settings).score_files([file], follow=True)
    assert next(scores)[1]["first"][:6].tolist() == [0, 0, 2, 2, 2, 3]
    write_table(file, unit=[*units, 1], x=range(303))
    assert next(scores)[1]["first"].tolist() == [0]


def test_padding_starts_again_after_a_dropped_row():
    model = FirstValuePredictor(Facts(1, shape=(3, 1), columns=("x",)), Csv(**PADDED))
    np.testing.assert_equal(model.scores({"x": [1, 2, None, 4, 5]})["first"], [1, 1, np.nan, 4, 4])
    assert model.scores({"x": 7})["first"].tolist() == [7]


@pytest.mark.medium
def test_the_reported_error_is_that_of_all_rows_of_the_held_out_machine(
    hierfl, tmp_path, monkeypatch
):
    shorten_rate_trials(monkeypatch)
    table = {"unit": MACHINE, "wear": WEAR, "left": LEFT}
    write_table(tmp_path / "data" / "log.csv", **table)
    assert hierfl("init", tmp_path / "p", "--data", tmp_path / "data", "--target", "left").code == 0
    options = ["--set", "runtime=memory", "--set", "algorithm.rounds=4", "--set", "adapt.steps=2"]
    hierfl("run", tmp_path / "p" / "topology.yaml", "--out", tmp_path / "run", *options)
    errors = abs(api.load_model(tmp_path / "run", best=False).predict(table) - LEFT)
    reported = json.loads((tmp_path / "run" / "summary.json").read_text())["mae"]
    assert reported == pytest.approx(errors[MACHINE == 1].mean(), rel=1e-4)
    assert reported < LEFT.std() / 2
