"""A glitch changes neither the scaling nor the model, and correct far values stay as they are."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from sklearn.linear_model import LinearRegression
from sklearn.preprocessing import StandardScaler

from hierfl import load_model, run
from hierfl.config import make_config
from hierfl.datastats.glitches import find_bulk
from hierfl.learning.data.glitch_repair import restore_glitches
from hierfl.learning.training import sample_log
from hierfl.learning.training.node_data import load_all_node_data, load_node_data
from tests.support.suite.expected_warnings import (
    GLITCHES,
    NO_BETTER_THAN_BASELINE,
    NO_TIME_COLUMN,
    UNUSUAL_PRIVATE_DATA,
    allow_warnings,
)

pytestmark = allow_warnings(GLITCHES, UNUSUAL_PRIVATE_DATA)

ROWS = 600

CORRECT_COLUMNS = {
    "normal": lambda rng, n: rng.normal(7, 1, n),
    "incomes": lambda rng, n: rng.lognormal(10, 1, n),
    "wealth": lambda rng, n: rng.pareto(1.5, n),
    "returns": lambda rng, n: rng.standard_t(3, n),
    "rain": lambda rng, n: (rng.gamma(0.6, 8, n) * (rng.random(n) < 0.1)).round(1),
    "counts": lambda rng, n: rng.negative_binomial(0.3, 0.1, n),
    "flag": lambda rng, n: 500.0 * (rng.random(n) < 0.01),
    "rare events": lambda rng, n: rng.choice([0, 1, 500], n, p=[0.95, 0.04, 0.01]),
    "standby": lambda rng, n: rng.normal(2, 0.1, n) + 2000 * (np.arange(n) % 3 == 0),
}


def draw_table(seed, rows=ROWS):
    """Return current, hours and load, [rows, 3]."""
    rng = np.random.default_rng(seed)
    current, hours = rng.normal(7, 1, rows), rng.normal(5, 1, rows)
    return np.c_[current, hours, 3 * current + hours + rng.normal(0, 0.1, rows)]


def write_tables(folder, tables, file="log.csv"):
    for name, table in zip("abc", tables, strict=False):
        Path(folder, name).mkdir(exist_ok=True)
        path = Path(folder, name, file)
        np.savetxt(path, table, "%.6g", ",", header="current,hours,load", comments="")


def make_topology(folder, data=(), **keys):
    return {
        "task": "regression",
        "model": "linear",
        "runtime": "memory",
        "data": {
            "root": f"{folder}/{{name}}",
            "dataset": {"csv": {"target": "load", "series": []}},
            "partition": {"kind": "own"},
            "validation": 0.2,
            **dict(data),
        },
        "algorithm": {"rounds": 10},
        "edges": [{"name": "e", "devices": ["a", "b", "c"]}],
    } | keys


@pytest.mark.parametrize("kind", CORRECT_COLUMNS)
@pytest.mark.parametrize("rows", [12, 100, 3000])
def test_correct_columns_have_no_glitches(kind, rows):
    rng = np.random.default_rng(0)
    columns = (CORRECT_COLUMNS[kind](rng, rows) for _ in range(100))
    assert sum(find_bulk(column, np.zeros((rows, 0))) is not None for column in columns) <= 1


@pytest.mark.parametrize("kind", ["normal", "incomes", "returns", "rain", "counts"])
@pytest.mark.parametrize("glitches", [[1e9], [-1e30], [1e9, -1e12, 1e30], [2.0**32] * 25])
def test_exactly_the_glitches_are_found(kind, glitches):
    rng = np.random.default_rng(0)
    column = np.r_[glitches, np.nan, CORRECT_COLUMNS[kind](rng, ROWS)]
    bulk = find_bulk(column, rng.normal(size=(len(column), 3)))
    assert np.flatnonzero(bulk.find_outside(column)).tolist() == [*range(len(glitches))]


@pytest.mark.parametrize(("rows", "glitch"), [(6, 2**20), (30, 700), (ROWS, 70), (ROWS, -70)])
def test_the_more_rows_the_nearer_a_glitch_can_be(rows, glitch):
    column = draw_table(0, rows)[:, 0]
    assert find_bulk(np.r_[column, glitch], np.zeros((rows + 1, 0))).high == column.max()
    assert find_bulk(np.r_[column, 17], np.zeros((rows + 1, 0))) is None


def test_far_values_that_show_in_another_column_are_events():
    rng = np.random.default_rng(0)
    is_event = np.arange(ROWS) % 50 == 0
    noise = rng.normal(1, 0.1, ROWS)
    column = noise + is_event * rng.uniform(400, 600, ROWS)
    frequent_class = is_event | (rng.random(ROWS) < 0.3)
    for witness in (is_event, frequent_class, 3 * column):
        assert find_bulk(column, witness[:, None]) is None
    for witness in (rng.random(ROWS) < 0.5, rng.normal(size=ROWS), column):
        assert find_bulk(column, witness[:, None]).high == noise[~is_event].max()
    with_glitch = np.r_[column[:-1], 2.0**20]
    assert find_bulk(with_glitch, is_event[:, None]).high == column.max()


def test_rare_classes_and_times_of_day_explain_far_values_whatever_their_number():
    rng = np.random.default_rng(0)
    is_event = np.arange(ROWS) % 60 == 30
    column = rng.normal(2, 0.1, ROWS) + 50 * is_event
    classes = rng.choice([0, 3], ROWS)
    classes[is_event] = [1, 2] * 5
    for witness in (classes, np.arange(ROWS) % 60):
        assert find_bulk(column, witness[:, None]) is None


def test_no_column_among_many_explains_glitches_by_chance():
    rng = np.random.default_rng(0)
    column = np.r_[rng.normal(7, 1, ROWS), [2**20] * 3]
    inputs = rng.normal(size=(ROWS + 3, 100))
    assert all(find_bulk(rng.permutation(column), inputs) for _ in range(15))


@pytest.mark.parametrize(("far", "is_glitch"), [(2**20, True), (-(2**20), True), (5000, False)])
def test_a_constant_is_the_measure_of_its_column(far, is_glitch):
    column = np.r_[np.full(ROWS, 7), far]
    assert (find_bulk(column, np.zeros((ROWS + 1, 0))) is not None) == is_glitch


@allow_warnings(GLITCHES, "if this is a missing value")
@pytest.mark.parametrize(
    ("step", "data", "is_repaired"),
    [(ROWS, {}, True), (5, {}, False), (ROWS, {"standardize": "none"}, False)],
)
def test_a_far_value_gets_one_warning(tmp_path, caplog, step, data, is_repaired):
    table = draw_table(0)
    table[::step, 0] = 2**20
    write_tables(tmp_path, [table])
    load_node_data(make_config(make_topology(tmp_path, data)), "a")
    (warning,) = (line for line in caplog.messages if "current" in line)
    assert (GLITCHES in warning) == is_repaired


def test_a_target_that_is_replaced_in_the_test_set_alone_is_reported(tmp_path):
    test = draw_table(1, 100)
    test[7, 2] = 5000
    write_tables(tmp_path, [draw_table(0)])
    write_tables(tmp_path, [test], "test.csv")
    csv = {"files": "log.csv", "test": "test.csv", "target": "load"}
    topology = make_topology(tmp_path, {"dataset": {"csv": csv}, "validation": 0})
    (remark,) = load_node_data(make_config(topology), "a").remarks
    assert "values of load" in str(remark)
    assert "metrics" in str(remark)


@pytest.mark.parametrize(
    ("data", "keys"),
    [({}, {}), ({}, {"privacy": {"kind": "secure-sum"}}), ({"window": 4}, {})],
    ids=["plain", "secure sums", "forecast"],
)
def test_the_scaling_is_that_of_the_clean_table(tmp_path, data, keys):
    tables = [draw_table(0), draw_table(1), draw_table(2, 40)]
    clean = StandardScaler().fit(np.vstack(tables))
    tables[0][[50, 200, 300], 0] = 2**20, -1e30, 5e4
    tables[1][[100, 400]] = 3e6, 4e7, -5e8  # garbled rows
    tables[2][20, 2] = 1e9
    write_tables(tmp_path, tables)
    nodes, facts = load_all_node_data(make_config(make_topology(tmp_path, data, **keys)))
    assert facts.mean[:2] == pytest.approx(clean.mean_[:2], rel=0.02)
    assert facts.deviation[:2] == pytest.approx(clean.scale_[:2], rel=0.02)
    assert facts.targets.deviation() == pytest.approx(clean.scale_[2:], rel=0.02)
    for name in "abc":
        for samples in (nodes[name].train, nodes[name].test):
            assert all(part.abs().max() < 50 for part in samples.get_batch(slice(None)))


def test_a_wide_table_is_repaired(tmp_path):
    table = np.random.default_rng(0).normal(7, 1, (60, 301))
    table[9, 299] = 2**20
    (tmp_path / "a").mkdir()
    header = ",".join([*(f"band{i}" for i in range(300)), "load"])
    np.savetxt(tmp_path / "a/log.csv", table, "%.6g", ",", header=header, comments="")
    facts = load_node_data(make_config(make_topology(tmp_path)), "a").facts
    deviation = facts.deviation[facts.columns.index("band299")]
    assert deviation == pytest.approx(np.delete(table[:, 299], 9).std(), rel=0.05)


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
@pytest.mark.parametrize(("dtype", "shape"), [("f8", (-1, 2)), ("i4", (-1, 2)), ("f4", (-1, 3, 2))])
def test_arrays_in_files_are_repaired(tmp_path, save, dtype, shape):
    table = (draw_table(0) * 100).astype(dtype)
    clean = StandardScaler().fit(table)
    table[50, 0] = table[300, 2] = 2**30
    inputs = table[:, :2].reshape(shape)
    targets = table[:: len(table) // len(inputs), 2].astype("f4")
    (tmp_path / "a").mkdir()
    for name, rows in (("1", slice(20)), ("2", slice(20, None))):
        save(tmp_path / "a" / name, x=inputs[rows], y=targets[rows])
    node = load_node_data(make_config(make_topology(tmp_path, {"dataset": {"npz": {}}})), "a")
    assert node.facts.deviation == pytest.approx(clean.scale_[:2], rel=0.02)
    assert node.facts.targets.deviation() == pytest.approx(clean.scale_[2:], rel=0.1)
    splits = (node.train, node.test)
    assert all(part.max() < 5000 for one in splits for part in one.get_batch(slice(None)))
    assert max(restore_glitches(one).get_batch(slice(None))[0].max() for one in splits) == 2**30


def test_the_split_and_the_alarms_know_the_values_in_the_file(tmp_path):
    table = draw_table(0)
    table[::60, 0] = 2**20
    write_tables(tmp_path, [table])
    topology = make_topology(tmp_path)
    repaired = load_node_data(make_config(topology), "a")
    assert [remark.code for remark in repaired.remarks].count("glitches") == 1
    # A run of an earlier release keeps its scaling.
    kept = load_node_data(make_config({"format": 9, "release": "0.13.0"} | topology), "a")
    assert kept.facts.deviation[0] == pytest.approx(table[:, 0].std(), rel=1e-4)
    some = torch.arange(0, len(kept.train), 2)
    pairs = (
        (repaired.test, kept.test),
        (repaired.train.take_subset(some), kept.train.take_subset(some)),
    )
    for samples, expected in pairs:
        inputs = restore_glitches(samples).get_batch(slice(None))[0]
        assert inputs.equal(expected.get_batch(slice(None))[0])


@pytest.mark.parametrize(("task", "highest"), [("regression", 11), ("reconstruction", 2**20)])
def test_a_test_set_keeps_its_far_values_only_for_alarms(tmp_path, task, highest):
    test = draw_table(1, 100)
    test[7, 0] = 2**20
    write_tables(tmp_path, [draw_table(0)])
    write_tables(tmp_path, [test], "test.csv")
    csv = {"files": "log.csv", "test": "test.csv"}
    if task == "regression":
        csv["target"] = "load"
    data = {"dataset": {"csv": csv}, "validation": 0}
    batch = load_node_data(make_config(make_topology(tmp_path, data, task=task)), "a").test
    batch = batch.get_batch(slice(None))
    inputs = batch[0] if task == "regression" else batch
    assert inputs[:, 0].max() == pytest.approx(highest, rel=0.2)


@pytest.mark.medium
def test_the_model_is_that_of_the_clean_table_and_extrapolates(tmp_path):
    tables = [draw_table(seed) for seed in range(3)]
    clean = np.vstack(tables)
    truth = LinearRegression().fit(clean[:, :2], clean[:, 2])
    tables[0][::100, 0] = 2**20
    tables[1][5::100, 2] = -1e30
    write_tables(tmp_path, tables)
    result = run(make_topology(tmp_path), out=tmp_path / "run")
    assert result.metrics[-1]["r2"] > 0.98
    rows = np.array([[7, 5], [5, 7], [9.5, 3], [100, 5]], np.float32)
    predictions = load_model(tmp_path / "run").predict(rows)
    assert predictions == pytest.approx(truth.predict(rows), rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "keys", "tolerance"),
    [
        ({"standardize": "device"}, {}, 0.5),
        ({}, {"privacy": {"kind": "secure-sum"}}, 0.2),
    ],
    ids=["device", "secure sums"],
)
def test_other_features_learn_the_clean_table_too(tmp_path, data, keys, tolerance):
    tables = [draw_table(seed) for seed in range(3)]
    tables[0][100, 0] = 1e30
    write_tables(tmp_path, tables)
    run(make_topology(tmp_path, data, **keys), out=tmp_path / "run")
    rows = draw_table(9).astype(np.float32)
    name = {"name": "a"} if data else {}
    predictions = load_model(tmp_path / "run", **name).predict(rows[:, :2])
    assert np.abs(predictions - rows[:, 2]).mean() < tolerance


@pytest.mark.medium
def test_medians_that_break_a_relation_of_arrays_do_not_raise_the_threshold(tmp_path):
    def draw_vectors(seed):
        first, noise, other = np.random.default_rng(seed).normal(size=(3, 2000))
        return np.c_[first, 2 * first + 0.05 * noise, other].astype(np.float32)

    for seed, name in enumerate("abc"):
        readings = draw_vectors(seed)
        readings[::60, 0] = 2**20
        (tmp_path / name).mkdir()
        np.savez(tmp_path / name / "log", x=readings)
    keys = {"task": "reconstruction", "model": "autoencoder", "evaluate": {"false_alarms": 0.01}}
    run(
        make_topology(tmp_path, {"dataset": {"npz": {"target": None}}}, **keys),
        out=tmp_path / "run",
    )
    model = load_model(tmp_path / "run", name="a")
    readings = draw_vectors(9)
    assert model.scores(readings)["alarm"].mean() < 0.03
    readings[:, 0] += 0.6
    assert model.scores(readings)["alarm"].mean() > 0.95


def draw_readings(shape, drift=0):
    """Return float32 [*shape, 4]: two related readings, one that may drift, and a constant."""
    first, noise, other = np.random.default_rng(0).normal(size=(3, *shape))
    other += drift * np.arange(shape[-1])
    columns = [first, 2 * first + 0.05 * noise, other, np.full(shape, 5)]
    return np.stack(columns, -1).astype(np.float32)


def add_glitches(readings, share, column=0, value=2**20):
    readings[..., column][np.random.default_rng(1).random(readings.shape[:-1]) < share] = value


def train_alarm(folder, reader, readings, test=None, **data):
    (folder / "a").mkdir()
    if reader == "csv":
        np.savetxt(folder / "a/log.csv", readings, "%.7g", ",", header="p,q,r,s", comments="")
        data["dataset"] = {"csv": {}}
    else:
        np.savez(folder / "a/log", x=readings)
        data["dataset"] = {"npz": {"target": None, "files": "log.npz"}}
    if test is not None:
        np.savez(folder / "a/test", x=test)
        data["dataset"]["npz"]["test"] = "test.npz"
    keys = {"task": "reconstruction", "model": "autoencoder", "evaluate": {"false_alarms": 0.01}}
    keys |= {"edges": [{"name": "e", "devices": ["a"]}], "algorithm": {"rounds": 3}}
    run(make_topology(folder, data, **keys), out=folder / "run")
    return load_model(folder / "run", name="a")


def check_alarm(model, readings, column=0, fault=0.6, false_alarms=0.05):
    """The last five samples get a fault, by default one that shows only in the relation."""
    readings = readings.copy()
    readings[-5:, ..., column] += fault
    alarms = model.scores(readings)["alarm"]
    assert alarms[-5:].all() and alarms[:-5].mean() < false_alarms


ALLOW_WARNINGS_OF_ALARMS = allow_warnings(
    "the threshold is extrapolated", NO_BETTER_THAN_BASELINE, NO_TIME_COLUMN
)


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("reader", "shape", "column", "share"),
    [
        pytest.param("npz", (3000,), 0, 0.04, id="many in vectors"),
        pytest.param("npz", (3000,), 3, 0.015, id="in a constant"),
        pytest.param("npz", (600, 50), 0, 0.03, id="in most series"),
        pytest.param("npz", (500, 200), 0, 0.04, id="in all series"),
        pytest.param("csv", (3000,), 0, 0.04, id="many in a table"),
        pytest.param("csv", (3000,), 3, 0.015, id="in a table's constant"),
    ],
)
@ALLOW_WARNINGS_OF_ALARMS
def test_glitches_do_not_silence_the_alarm(tmp_path, reader, shape, column, share):
    logged, later = np.split(draw_readings((shape[0] + 300, *shape[1:])), [shape[0]])
    add_glitches(logged, share, column)
    check_alarm(train_alarm(tmp_path, reader, logged), later, column, 20 if column else 0.6)


@pytest.mark.medium
@ALLOW_WARNINGS_OF_ALARMS
def test_glitches_do_not_silence_the_alarm_of_a_drifting_log(tmp_path):
    logged, later = np.split(draw_readings((3300,), drift=0.02), [3000])
    add_glitches(logged, 0.04)
    # A steady drift raises the false alarms also without glitches.
    check_alarm(train_alarm(tmp_path, "csv", logged), later, fault=20, false_alarms=0.1)


@pytest.mark.medium
@ALLOW_WARNINGS_OF_ALARMS
def test_glitches_in_the_test_file_too_do_not_silence_the_alarm(tmp_path):
    readings, later = np.split(draw_readings((4300,)), [4000])
    add_glitches(readings, 0.012)
    check_alarm(train_alarm(tmp_path, "npz", *np.split(readings, [3000]), validation=0), later)


@pytest.mark.medium
@ALLOW_WARNINGS_OF_ALARMS
def test_glitches_in_arrays_leave_the_long_tail_of_another_column_normal(tmp_path):
    readings = draw_readings((7000, 50))
    readings[..., 2] = np.exp(readings[..., 2])
    logged, later = np.split(readings, [3000])
    add_glitches(logged, 0.001)
    check_alarm(train_alarm(tmp_path, "npz", logged), later, fault=20, false_alarms=0.015)


@pytest.mark.medium
@ALLOW_WARNINGS_OF_ALARMS
def test_a_sensor_may_break_at_the_end_of_a_log_with_windows(tmp_path, monkeypatch):
    monkeypatch.setattr(sample_log, "MAX_LOG_VALUES", 100 * 20 * 4)  # fewer windows than are broken
    logged, later = np.split(draw_readings((9000,)), [3000])
    logged[-120:, 0] = 2**20
    check_alarm(train_alarm(tmp_path, "csv", logged, window=20), later.reshape(-1, 20, 4))


@pytest.mark.medium
@ALLOW_WARNINGS_OF_ALARMS
@pytest.mark.parametrize(("share", "is_named"), [(0.012, False), (0.03, True)])
def test_an_alarm_names_a_column_whose_far_values_are_normal(tmp_path, caplog, share, is_named):
    readings = draw_readings((3000,))
    add_glitches(readings, share, column=2, value=85)
    train_alarm(tmp_path, "csv", readings).scores(readings)
    assert ("values of r are far from the others, but so frequent" in caplog.text) == is_named
