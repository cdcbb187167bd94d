"""Training and predictions agree on gaps, changes of class and the time of day."""

from datetime import datetime, timedelta, timezone

import numpy as np
import pytest

from hierfl.config.data_section import Csv
from hierfl.datastats.facts import Facts
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.inference.predict_tables import CsvScorer
from hierfl.tables.elapsed_time import measure_elapsed_step
from tests.unit.learning.probe_predictors import Last

START = datetime(2025, 1, 6)


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch):
    monkeypatch.setattr("hierfl.tables.csv_file._LOGGED_WARNINGS", set())


def make_log(hours, start=START):
    return {"time": [start + timedelta(hours=hour) for hour in hours], "load": [*hours]}


def write_log(folder, log):
    rows = [log, *zip(*log.values(), strict=True)]
    (folder / "log.csv").write_text("".join(",".join(map(str, row)) + "\n" for row in rows))
    return folder / "log.csv"


def make_model(settings, window, columns=("load",)):
    return Last(Facts(1, (window, len(columns)), "float32", tuple(columns)), settings)


@pytest.mark.parametrize(("max_gap", "starts"), [(4, [0, 45]), (None, [0, 10.6, 24, 45])])
def test_only_short_gaps_are_bridged(max_gap, starts, tmp_path):
    hours = [*range(10), 10.6, *range(11, 20), *range(24, 40), *range(45, 60)]
    write_log(tmp_path, log := make_log(hours))
    settings = Csv(max_gap=max_gap)
    expected = pytest.approx([hour for hour in hours if hour not in starts])
    windows = read_csv(settings, tmp_path, "none", 2).train.get_batch(slice(None))
    answers = make_model(settings, 2).scores(log)["prediction"]
    assert windows[:, -1, 0].tolist() == expected
    assert answers[~np.isnan(answers)].tolist() == expected


def test_a_bridged_gap_does_not_lengthen_the_horizon(tmp_path):
    write_log(tmp_path, make_log([hour for hour in range(60) if hour % 10]))
    data = read_csv(Csv(target="load", max_gap=4), tmp_path, "values", 12, horizon=3)
    inputs, targets = data.train.get_batch(slice(None))
    assert {*(targets - inputs[:, -1, 0]).tolist()} == {3}


@pytest.mark.parametrize("window", [1, 3])
@pytest.mark.parametrize("missing", ["previous", "previous-or-mean"])
def test_dead_sensors_get_no_answer_however_rows_arrive(window, missing, tmp_path, monkeypatch):
    monkeypatch.setattr("hierfl.learning.inference.predict_tables.FOLLOW_POLL_INTERVAL_S", 0)
    log = make_log(range(55))
    log["load"][10:50] = [np.nan] * 40
    settings = Csv(missing=missing, max_gap=4)
    model = make_model(settings, window)
    answers = model.scores(log)["prediction"]
    assert [*np.flatnonzero(np.isnan(answers))] == [*range(window - 1), *range(14, 49 + window)]
    scorer = CsvScorer(model, settings).score_files([tmp_path / "log.csv"], follow=True)
    for count, answer in enumerate(answers, 1):
        write_log(tmp_path, {name: cells[:count] for name, cells in log.items()})
        np.testing.assert_array_equal(next(scorer)[1]["prediction"], [answer])


@pytest.mark.parametrize("max_gap", [4, None])
def test_one_dead_sensor_is_named(max_gap, caplog, tmp_path):
    settings = Csv(missing="previous", max_gap=max_gap)
    model = make_model(settings, 1, ["load", "heat"])
    log = make_log(range(9)) | {"heat": [20] + [np.nan] * 8}
    model.scores(log)
    assert "the table: no value of heat for more than 4 rows" in caplog.text
    write_log(tmp_path, log)
    next(CsvScorer(model, settings).score_files([tmp_path / "log.csv"], follow=False))
    assert "log.csv: no value of heat for more than 4 rows" in caplog.text


@pytest.mark.parametrize("transitions", [True, None])
def test_changes_of_class_are_scored_or_else_mentioned(transitions, tmp_path, caplog):
    states = [row // 10 % 2 for row in range(40)]
    write_log(tmp_path, make_log(range(40)) | {"state": states})
    data = read_csv(Csv(target="state", transitions=transitions), tmp_path, "classes", 5, stride=1)
    expected = [states[row] for row in range(4, 40) if transitions or row % 10 >= 4]
    assert data.train.get_targets().tolist() == expected
    assert ("change of class" in caplog.text) == (not transitions)


@pytest.mark.parametrize("form", ["file", "pandas", "index", "polars"])
@pytest.mark.parametrize(("clock", "shift"), [("local", 0), ("utc", 8), (None, 8)])
@pytest.mark.medium
def test_cycles_follow_the_chosen_clock(form, clock, shift, tmp_path, caplog):
    log = make_log(range(24), START.replace(tzinfo=timezone(timedelta(hours=-8))))
    file = write_log(tmp_path, log)
    settings = Csv(cycles=["day"], clock=clock)
    expected = np.cos((np.arange(24) + shift) * np.pi / 6)
    data = read_csv(settings, tmp_path, "none", 1)
    np.testing.assert_allclose(data.train.get_batch(slice(None))[:, 0, -1], expected, atol=1e-5)
    model = make_model(settings, 1, data.columns)
    if form == "file":
        ((_, scores),) = CsvScorer(model, settings).score_files([file], follow=False)
    elif form == "polars":
        table = pytest.importorskip("polars").DataFrame(log)
        scores = model.scores(table.with_columns(table["time"].dt.convert_time_zone("Etc/GMT+8")))
    else:
        table = pytest.importorskip("pandas").DataFrame(log)
        scores = model.scores(table.set_index("time") if form == "index" else table)
    np.testing.assert_allclose(scores["prediction"], expected, atol=1e-5)
    assert ("clock: local" in caplog.text) == (clock is None)


def test_serial_days_are_not_seconds():
    days = [f"{45663 + hour / 24:.6f}" for hour in range(50)]
    assert measure_elapsed_step(["time"], [days]) is None
    assert measure_elapsed_step(["time_s"], [days]) == pytest.approx(1 / 24, rel=1e-4)
