"""Labelled recordings: their windows, which of them are held out, and what `init` proposes."""

from __future__ import annotations

from contextlib import suppress
from itertools import groupby
from pathlib import Path

import numpy as np
import pytest

from hierfl.config.data_section import Csv
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError, DataError
from hierfl.learning.inference import predict_tables
from hierfl.scaffold.detect import DataChoices, detect_data
from tests.unit.learning.probe_predictors import FirstValuePredictor
from tests.unit.learning.readers.recordings import (
    list_windows,
    load,
    make_readings,
    make_times,
    write_table,
)

LONG = {"time": "at", "sensor": "name", "value": "value", "step": "1s"}


@pytest.mark.some(1)
@pytest.mark.parametrize(("window", "stride"), [(1, 1), (4, 1), (4, 3), (5, 9), (12, 2)])
def test_windows_are_those_of_a_plain_loop(tmp_path, window, stride):
    expected = []
    rng = np.random.default_rng(0)
    for number in range(3):
        labels = rng.choice(["run", "sit"], 20).repeat(rng.integers(1, 9, 20)).tolist()
        values = (1000 * number + np.arange(len(labels))).tolist()
        write_table(tmp_path / f"{number}.csv", x=values, label=labels)
        for label, run in groupby(zip(values, labels, strict=True), key=lambda row: row[1]):
            rows = [value for value, _ in run]
            starts = range(0, len(rows) - window + 1, stride)
            expected += [(rows[start : start + window], label) for start in starts]
    loaded = load(tmp_path, {"target": "label"}, window=window, stride=stride)
    assert list_windows(loaded, loaded.train) == expected


@pytest.mark.parametrize(
    ("class_from", "name"),
    [("folder", "{}/{}.csv"), ("name", "{}_{}.csv"), ("name:2", "ann-{}.{}.csv")],
)
def test_a_file_is_a_recording_even_if_its_times_go_on(tmp_path, class_from, name):
    for number, label in enumerate(["run", "run", "sit"]):
        values = 5 * number + np.arange(5)
        write_table(tmp_path / name.format(label, number), time=make_times(5, 5 * number), x=values)
    loaded = load(tmp_path, {"files": "**/*.csv", "class_from": class_from}, window=5)
    assert list_windows(loaded, loaded.train) == [
        ([0, 1, 2, 3, 4], "run"),
        ([5, 6, 7, 8, 9], "run"),
        ([10, 11, 12, 13, 14], "sit"),
    ]
    with pytest.raises(DataError, match=r"no recording has 6 rows.*the longest has 5"):
        load(tmp_path, {"files": "**/*.csv", "class_from": class_from}, window=6)


@pytest.mark.medium
def test_whole_recordings_are_held_out_and_new_files_move_none_there(tmp_path):
    trained = set()
    for numbers in (range(20, 40), range(10, 20), range(10)):  # new names come first
        for number in numbers:
            file = tmp_path / ("run", "sit")[number % 2] / f"{number:02}.csv"
            write_table(file, x=100 * number + np.arange(12))
        csv = {"files": "*/*.csv", "class_from": "folder"}
        loaded = load(tmp_path, csv, window=4, stride=2, validation=0.4)
        trained |= {rows[0] // 100 for rows, _ in list_windows(loaded, loaded.train)}
        held_out = list_windows(loaded, loaded.test)
        assert {label for _, label in held_out} == {"run", "sit"}
        assert not trained & {rows[0] // 100 for rows, _ in held_out}
        assert len(loaded.train) + len(held_out) == 5 * (40 - numbers[0])


def test_a_stride_thins_out_a_forecast(tmp_path):
    write_table(tmp_path / "log.csv", x=range(10))
    loaded = load(tmp_path, {"target": "x"}, "regression", window=3, stride=3)
    inputs, targets = loaded.train.get_batch(slice(None))
    assert (inputs[:, -1, 0].tolist(), targets.tolist()) == ([2, 5, 8], [3, 6, 9])


@pytest.mark.parametrize(
    ("csv", "data", "key"),
    [
        ({}, {"stride": 2}, "stride"),
        ({"class_from": "folder"}, {}, "window"),
        ({"class_from": "folder", "target": "y"}, {"window": 2}, "class_from: should not be set"),
        ({"class_from": "name", "long": LONG}, {"window": 2}, "class_from: should not be set"),
        ({"class_from": "path"}, {"window": 2}, "name:1"),
        ({}, {"window": 2, "stride": 2, "split": "shuffled"}, "split"),
    ],
)
def test_keys_that_do_not_fit_are_refused(tmp_path, csv, data, key):
    with pytest.raises(ConfigError, match=key):
        load(tmp_path, csv, **data)


LABELS = np.repeat(["walk", "sit", "walk"], 300)


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("columns", "window"),
    [
        ({"time": make_times(900), "state": LABELS}, 100),
        ({"t_ms": np.arange(900) * 20, "activity": np.repeat([1, 2, 3], 300)}, 100),
        ({"time": make_times(900), "label": np.tile(["a", "b"], 15).repeat(30)}, 30),
        ({"time": make_times(900), "label": np.tile(["a", "b"], 450)}, None),
        ({"id": range(900), "species": LABELS}, None),  # only sorted by class
    ],
)
def test_init_proposes_windows_for_regular_rows_whose_label_changes_seldom(
    tmp_path, columns, window
):
    write_table(tmp_path / "log.csv", x=make_readings(900), z=make_readings(900, 1), **columns)
    proposal = detect_data(tmp_path).proposal
    assert (proposal.task, proposal.target) == ("classification", [*columns][-1])
    assert proposal.data.get("window") == window
    assert proposal.model == ("signal" if window else None)
    assert {*proposal.columns.features} - {proposal.target} == {"x", "z"}


def test_init_finds_a_label_that_is_constant_in_each_file_and_the_people(tmp_path):
    for number in range(4):
        smooth = make_readings(300, number).cumsum().round(3)
        label = ["walk", "sit"][number % 2]
        write_table(
            tmp_path / f"{number}.csv",
            subject=[number // 2] * 300,
            x=smooth,
            activity=[label] * 300,
        )
    found = detect_data(tmp_path)
    assert (found.proposal.target, found.reader_settings["series"]) == ("activity", ["subject"])
    assert "subject" not in found.columns.features


@pytest.mark.parametrize(
    ("names", "step_ms", "choices", "devices", "class_from", "asks"),
    [
        ("walk/1 walk/2 sit_down/1 sit_down/2", 20, {}, [], "folder", True),
        ("walk/1 still_süd/1", 20, {"target": "folder"}, [], "folder", False),
        ("walk/1 sit/1", 20, {"task": "reconstruction"}, ["sit", "walk"], None, False),
        ("a/walk/1 a/sit/1 b/walk/1", 20, {}, ["a", "b"], "folder", False),
        ("a/walk1 a/sit1 b/walk1 b/sit1", 20, {"target": "name"}, ["a", "b"], "name", False),
        ("pi-1/walk1 pi-1/sit1 pi-2/walk1 pi-2/sit1", 20, {}, ["pi-1", "pi-2"], "name", False),
        ("pi-1/1 pi-1/2 pi-2/1 pi-2/2", 20, {}, ["pi-1", "pi-2"], None, False),
        ("0/1 0/2 1/1 1/2", 20, {}, ["0", "1"], None, True),
        ("a/g1/1 a/g2/1 b/g1/1", 20, {}, ["a", "b"], None, True),
        ("a/2025/1 a/2026/1", 20, {}, ["a"], None, False),
        ("attic/1 attic/2 shed/1 shed/2", 60_000, {}, ["attic", "shed"], None, False),
        ("ann_walk ann_sit bo_walk bo_sit", 20, {}, [], "name:1", True),
        ("walk/1 walk/2 sit/1 sit/2 new", 20, {}, [], None, True),
        ("walk/1 walk/2 sit/1 sit/2 new", 20, {"target": "folder"}, [], "folder", False),
        ("a/walk/1 a/sit/1 b/walk/1 new", 20, {"target": "folder"}, ["a", "b"], "folder", False),
        ("train/walk/1 train/sit/1 test/walk/1 new", 20, {}, [], "folder", False),
    ],
)
def test_init_takes_classes_from_folders_or_names(
    tmp_path, names, step_ms, choices, devices, class_from, asks
):
    for seed, name in enumerate(names.split()):
        times = make_times(60, 1000 * seed, step_ms)
        write_table(tmp_path / f"{name}.csv", time=times, x=make_readings(60, seed))
    found = detect_data(tmp_path, "", DataChoices(**choices))
    assert ([*found.devices], found.reader_settings.get("class_from")) == (devices, class_from)
    assert bool(found.proposal.question) == asks
    if class_from:
        root = tmp_path.joinpath(*devices[:1])
        assert len(load(root, found.reader_settings, **found.proposal.data).facts.labels) == 2


@pytest.mark.parametrize(("separator", "class_from"), [("/", "folder"), ("_", "name")])
def test_a_list_of_people_beside_recordings_hides_no_classes(tmp_path, separator, class_from):
    for seed, name in enumerate(["walk/1", "walk/2", "sit/1", "sit/2"]):
        file = tmp_path / f"{name.replace('/', separator)}.csv"
        write_table(file, x=make_readings(60, seed), z=make_readings(60, 9 + seed))
    write_table(tmp_path / "people.csv", person=[1, 2], age=[30, 41])
    found = detect_data(tmp_path)
    assert found.reader_settings["class_from"] == class_from
    settings = {**found.reader_settings, "features": found.columns.features}
    loaded = load(tmp_path, settings, **found.proposal.data)
    assert [*loaded.facts.labels] == ["sit", "walk"]


def test_the_largest_file_without_names_gives_the_number_of_columns(tmp_path):
    np.savetxt(tmp_path / "X.txt", np.random.default_rng(0).normal(size=(30, 3)))
    np.savetxt(tmp_path / "y.txt", np.arange(30) % 3, "%d")
    assert detect_data(tmp_path).reader_settings["names"] == ["column1", "column2", "column3"]


@pytest.mark.medium
def test_class_folders_go_through_init_run_evaluate_and_predict(hierfl):
    for seed, name in enumerate(["up/1", "up/2", "up/3", "down/1", "down/2", "down/3"]):
        readings = make_readings(8, seed) + (9 if "up" in name else -9)
        write_table(Path("data", f"{name}.csv"), x=readings, z=make_readings(8, 9 + seed))
    write_table(Path("new.csv"), z=[0] * 5, x=[9] * 5)
    result = hierfl("init", "p", "--data", "data", "--target", "folder")
    assert "the folder (down, up) from 2 columns (x, z), in windows of 4 rows" in result.out
    sets = ("runtime=memory", "algorithm.rounds=3", "algorithm.batch_size=8", "data.validation=0.3")
    options = [word for text in sets for word in ("--set", text)]
    assert hierfl("run", "p/topology.yaml", "--out", "run", *options).code == 0
    assert "accuracy 1\n" in hierfl("evaluate", "run", "--data", "data").out
    assert "accuracy 1\n" in hierfl("evaluate", "run", "--data", "data/up/1.csv").out
    config = Path("run", "config.yaml")
    assert "**/*.csv" in config.read_text()
    config.write_text(config.read_text().replace("**/*.csv", "train/**/*.csv"))
    assert "accuracy 1\n" in hierfl("evaluate", "run", "--data", "data").out
    assert "no targets" in hierfl("evaluate", "run", "--data", "new.csv").out
    rows = hierfl("predict", "run", "new.csv").out.splitlines()[1:]
    assert [row.split(",")[1] for row in rows] == ["", "", "", "up", "up"]


def test_followed_recordings_grow_side_by_side_and_can_be_replaced(tmp_path, monkeypatch):
    def write(name, start, rows):
        write_table(tmp_path / f"{name}.csv", x=range(start, start + rows), z=[0] * rows)

    def change_files():
        write("a", 0, 102)
        yield
        write("a", 500, 4)
        yield
        raise KeyboardInterrupt

    write("a", 0, 100)
    write("b", 1000, 100)
    changes = change_files()
    monkeypatch.setattr(predict_tables.time, "sleep", lambda _: next(changes))
    settings = Csv(class_from="name")
    model = FirstValuePredictor(Facts(examples=1, shape=(3, 1), columns=("x",)), settings)
    firsts = {"a": [], "b": []}
    with suppress(KeyboardInterrupt):
        for file, scores in predict_tables.CsvScorer(model, settings).score_files([tmp_path], True):
            firsts[Path(file).stem] += np.nan_to_num(scores["first"], nan=-1).tolist()
    assert firsts["a"] == [-1, -1, *range(100), -1, -1, 500, 501]
    assert firsts["b"] == [-1, -1, *range(1000, 1098)]
