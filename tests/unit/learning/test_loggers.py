"""The files of loggers: one a day, with power cuts, dead sensors and other firmware."""

from __future__ import annotations

import csv
import io
import json
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pytest
import yaml

import hierfl as api
from hierfl.config import make_config
from hierfl.config.data_section import Csv
from hierfl.datastats.facts import Facts
from hierfl.errors import DataError
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.data.samples import as_samples
from hierfl.learning.inference import node_model
from hierfl.learning.inference.predict_tables import CsvScorer
from hierfl.learning.training.node_data import load_all_node_data
from hierfl.learning.training.setup import make_trainer
from hierfl.tables import csv_file
from hierfl.tables.columns import TableColumns
from hierfl.tables.growing_csv import GrowingCsvReader
from tests.support.suite.expected_warnings import NOTHING_HELD_OUT, allow_warnings
from tests.unit.learning.probe_predictors import First
from tests.unit.learning.window_contents import follow, windows


def day(number, form="%Y-%m-%dT%H:%M", names="time,load,wet", more=0, wet=None):
    """Return a file whose `load` counts the hours since the first day."""
    begin = datetime.fromisoformat("2024-01-01") + timedelta(days=number)
    lines = (
        f"{begin + timedelta(hours=hour):{form}},{24 * number + hour + more},"
        f"{f'{24 * number + hour}.5' if wet is None else wet}\n"
        for hour in range(24)
    )
    return f"{names}\n{''.join(lines)}"


def put(folder, files):
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / f"{name}.csv").write_bytes(text if isinstance(text, bytes) else text.encode())


def rows(folder, **keys):
    data = read_csv(Csv(features=["load", "wet"], **keys), folder, "none")
    return as_samples(data.train).get_batch(slice(None)).tolist(), data.remarks


@pytest.mark.parametrize(
    ("form", "names"),
    [
        ("%Y-%m-%dT%H:%M", "time,load,wet"),
        ("%m/%d/%Y %H:%M", "time,load,wet"),
        ("%d.%m.%Y,%H:%M", "date,time,load,wet"),
        ("%s", "time,load,wet"),
    ],
)
def test_files_whose_times_follow_each_other_are_one_series(tmp_path, form, names):
    put(tmp_path, {f"day{8 + i}": day(i, form, names) for i in (0, 1, 2, 4, 5)})  # day10 < day8
    found = windows(tmp_path, window=30)
    assert len(found) == (72 - 30) + (48 - 30) and all(map(follow, found))


@pytest.mark.parametrize(("rooms", "count"), [(("bath", "hall"), 2 * 69), (("1", "2"), 6 * 21)])
def test_files_of_several_rooms_are_not_mixed(tmp_path, rooms, count):
    put(tmp_path, {f"{i}-{rooms[r]}": day(i, more=1000 * r) for i in range(3) for r in range(2)})
    found = windows(tmp_path)
    assert len(found) == count and all(map(follow, found))


@pytest.mark.parametrize("follows", [False, True])
def test_predictions_know_the_day_before(tmp_path, follows):
    put(tmp_path, {i: day(i) for i in (0, 1, 3)})
    found = CsvScorer(First(Facts(9, (3, 1), "float32", ("load",))), Csv()).score_files(
        [tmp_path], follows
    )
    first, second, after_gap = (next(found)[1] for _ in range(3))
    assert second["prediction"].tolist() == [*range(22, 46)]
    assert second["time"][0] == "2024-01-02T00:00"
    assert np.isnan([*first["prediction"][:2], *after_gap["prediction"][:2]]).all()
    if follows:
        put(tmp_path, {4: day(4)})
        assert next(found)[1]["prediction"][0] == 94


@pytest.mark.parametrize(("missing", "noon"), [("linear", 36.5), ("previous", 23.5)])
def test_a_day_of_a_dead_sensor_is_filled_in(tmp_path, missing, noon):
    put(tmp_path, {0: day(0), 1: day(1, wet="nan"), 2: day(2)})
    found, _ = rows(tmp_path, missing=missing)
    assert len(found) == 72 and found[36] == [36, noon]


def test_dates_without_an_order_do_not_end_a_series(tmp_path):
    lines = (f"19{90 - i * 7 % 10}-01-01,{i},{'' if i % 2 else i}\n" for i in range(11))
    put(tmp_path, {0: "born,load,wet\n" + "".join(lines)})
    assert rows(tmp_path, missing="linear")[0] == [[i, i] for i in range(11)]


def test_values_that_cannot_be_filled_in_are_left_out(tmp_path, caplog):
    put(tmp_path, {0: day(0), 5: day(5, wet="")})
    assert len(rows(tmp_path, missing="linear")[0]) == 24
    assert "skipped 24 of 48 rows" in caplog.text
    data = read_csv(Csv(features="load", target="wet", missing="linear"), tmp_path, "values")
    assert len(data.train[1]) == 24


@pytest.mark.some(2)
@pytest.mark.parametrize(
    "bad",
    [
        "",
        b"\0" * 512,
        "time,lo",
        b"\x8f\xfe\x13\x00\xc3" * 40,
        day(1).partition("\n")[2],
        day(1).replace("5.5\n", ""),
        day(1, wet="ERR"),
    ],
    ids=range(7),
)
@pytest.mark.parametrize("name", ["0", "2"])
def test_one_bad_file_costs_that_file(tmp_path, bad, name):
    put(tmp_path, {1: day(0), name: bad, 3: day(2)})
    found, remarks = rows(tmp_path, missing="linear")
    assert [row[0] for row in found] == [*range(24), *range(48, 72)]
    assert remarks == ["1 of 3 files cannot be read"]


def test_a_file_of_a_new_firmware_is_asked_about(tmp_path):
    put(tmp_path, {1: day(0), 2: day(1), 3: day(2, names="time,load,rh")})
    with pytest.raises(DataError, match="there is no column 'wet'"):
        rows(tmp_path, missing="linear")


@pytest.mark.some(8)
@pytest.mark.parametrize(
    ("end", "count"),
    [
        ("20.4,10", 9),
        ("20.4,1013", 10),
        ("20.4,1013.", 9),
        ("20.4,", 9),
        ("20.", 9),
        ("20.4,10\0\0\0", 9),
        ("20.4,1013.2", 10),
        ("20.4,9.5", 10),
        ("20.4,10\n", 10),
    ],
)
@pytest.mark.parametrize("after", ["", ","])
def test_half_a_last_line_is_left_out(tmp_path, caplog, end, count, after):
    put(tmp_path, {0: "load,wet\n" + "".join(f"20.{i},101{i}.2{after}\n" for i in range(9)) + end})
    assert len(rows(tmp_path)[0]) == count
    assert ("without its last line, 11" in caplog.text) == (count == 9)
    assert ("remove it if 1013 is cut off" in caplog.text) == (end == "20.4,1013")


def test_half_a_line_in_the_file_of_a_new_day(tmp_path):
    put(tmp_path, {0: day(0), 1: day(1)[: day(1).index("25.5") + 1]})
    assert len(rows(tmp_path)[0]) == 25


@pytest.mark.parametrize("faults", [[85], [-200, 85], [1638.42]])
def test_sensor_fault_values_cause_a_warning(tmp_path, caplog, faults):
    put(tmp_path, {0: "load,wet\n" + "".join(f"{load},99\n" for load in (*range(5, 31), *faults))})
    assert len(rows(tmp_path)[0]) == 26 + len(faults)
    (told,) = caplog.messages
    assert "load has" in told and told.endswith(f"missing_values: {faults}")
    assert len(rows(tmp_path, missing_values=faults, missing="drop")[0]) == 26


def test_files_that_begin_like_the_largest_have_its_dialect(tmp_path, monkeypatch):
    decided = []
    find = csv_file.detect_dialect
    monkeypatch.setattr(csv_file, "detect_dialect", lambda *a: decided.append(a[0][0]) or find(*a))
    units = day(3).replace("wet\n", "wet\n,kW,%\n")
    put(tmp_path, {0: day(0), 1: day(1), 2: day(2).replace(",", ";"), 3: units, 9: day(9)})
    assert [load for load, _ in rows(tmp_path)[0]] == [*range(96), *range(216, 240)]
    assert decided == ["time,load,wet\n", "time;load;wet\n", "time,load,wet\n"]


def fed(text):
    """Return the column `load` of a table that arrives line by line."""
    keys, columns = Csv(features=["load"]), TableColumns(["load"], {})
    table = GrowingCsvReader(
        Path("pipe"), keys, lambda file: file.locate_columns(["load"]) and (columns, ())
    )
    blocks = [block for line in text.splitlines(True) for block in table.feed(line.encode())]
    return [load for block in blocks for load in block.rows[:, 0]]


@pytest.mark.parametrize(
    ("text", "loads"),
    [
        ("load wet\n1 4.5 7\n2 5.5 8\n3 6.5 9\n", [4.5, 5.5, 6.5]),  # R counts the rows
        ("load;sky\n43.889;sun\n3444.045;fog\n98.224;sun\n", [43.889, 3444.045, 98.224]),
        ("load\nkW\n1,5\n2,5\n", [1.5, 2.5]),
    ],
)
def test_the_next_row_resolves_an_ambiguous_first_row(text, loads):
    assert fed(text) == loads


@pytest.mark.some(2)
@pytest.mark.parametrize("count", [1, 3, 30])
def test_damaged_first_rows_are_reported_once_each(count, caplog):
    assert fed("load,wet\n" + "x7,1\n" * count + "5,2\n6,3\n") == [5, 6]
    told = [message.split(",")[1] for message in caplog.messages if "not a number" in message]
    assert told == [f" line {line}" for line in range(2, 2 + count)]


def test_titles_with_numbers_can_arrive_before_the_names():
    assert fed("Model,TBS\nSerial,1234\n2024-01-15\n" + day(0)) == [*range(24)]
    with pytest.raises(DataError, match="there is no column 'load'"):
        fed(day(0, names="time,power,wet"))
    with pytest.raises(DataError, match="there is no column 'load'"):
        fed("sky,wind\n" + "sun,weak\nfog,none\n" * 15)


def test_other_files_decide_the_decimal_sign(tmp_path):
    put(tmp_path, {0: "load;wet\n1.234;12,5\n", 1: "load;wet\n2.345;1.200\n"})
    assert rows(tmp_path)[0] == [[1234, 12.5], [2345, 1200]]


@pytest.mark.parametrize(
    ("keys", "text", "value"),
    [
        ({"decimal": ","}, "load;wet\n1.234;1\n", 1234),
        ({"decimal": ",", "delimiter": ";"}, "load\twet\n1.234\t1\n", 1.234),
        ({"decimal": "."}, "load;wet\n1,234;1\n", 1.234),
    ],
)
def test_the_decimal_sign_of_the_training_is_that_of_files_like_its(tmp_path, keys, text, value):
    put(tmp_path, {0: text + text.partition("\n")[2] * 2})
    model = First(Facts(9, (3, 1), "float32", ("load",)))
    _, scores = next(CsvScorer(model, Csv(**keys)).score_files([tmp_path], follow=False))
    assert scores["prediction"][2] == value


def test_a_device_with_other_firmware_is_named_and_its_names_are_mapped(hierfl):
    for name in ("a", "b"):
        put(Path("data", name), {0: day(0, more=ord(name)), 1: ""})
    put(Path("data/roof"), {0: day(0, names="Datum,P_kW,rh_%")})
    made = hierfl("init", "garden", "--data", "data")
    assert made.code == 0 and "columns: {roof: {ITS_NAME: load, ITS_NAME: wet}}" in made.out
    tree = yaml.safe_load(Path("garden/topology.yaml").read_text(encoding="utf-8"))
    with pytest.raises(DataError, match=r"roof, csv: .* there is no column 'load'"):
        load_all_node_data(make_config(tree))
    tree["data"]["dataset"]["csv"]["columns"] = {"roof": {"P_kW": "load", "rh_%": "wet"}}
    assert load_all_node_data(make_config(tree))[1].columns == ("load", "wet")


@pytest.mark.slow
@allow_warnings(NOTHING_HELD_OUT)
def test_predictions_say_when_which_column_and_from_which_error_on(hierfl):
    put(Path("data/a"), {i: day(i) for i in range(9)})
    data = {"root": "data/{name}", "dataset": {"csv": {"features": ["load", "wet"]}}}
    tree = {
        "task": "reconstruction",
        "model": {"autoencoder": {"hidden": [8, 2]}},
        "data": {**data, "partition": {"kind": "own"}},
        "edges": [{"name": "e", "devices": ["a"]}],
        "algorithm": {"name": "hier-sgd", "lr": 0.1, "edge_steps": 20, "rounds": 3},
    }
    api.run(tree, runtime="memory", out="run", progress=False)
    put(Path("new"), {0: day(4).replace(",100.5", ",9000.5")})
    found = [*csv.DictReader(io.StringIO(hierfl("predict", "run", "new/0.csv").out))]
    assert [*found[0]] == ["row", "mse", "column", "threshold", "alarm", "time"]
    unusual = [row for row in found if float(row["mse"]) > float(row["threshold"])]
    assert [(row["time"], row["column"]) for row in unusual] == [("2024-01-05T04:00", "wet")]
    known = [*csv.DictReader(io.StringIO(hierfl("predict", "run", "data/a").out))]
    assert sum(float(row["mse"]) > float(row["threshold"]) for row in known) == 3  # of 216
    assert api.load_model("run").predict({"load": [1, 2], "wet": [1, 2]}).shape == (2,)
    assert hierfl("export", "run", "--out", "model").code == 0
    there = [*csv.DictReader(io.StringIO(hierfl("predict", "model", "new/0.csv").out))]
    assert (there[4]["column"], there[4]["threshold"]) == ("wet", found[4]["threshold"])
    config = make_config(tree)
    held, facts = load_all_node_data(config)
    node_model.save_device_model(
        Path("a.model"), config, make_trainer(config, "a", held["a"], facts), 1
    )
    stored = json.loads(Path("a.model/model.json").read_bytes())["threshold"]
    line = hierfl("predict", "a.model", "new/0.csv", "--json").out.splitlines()[0]
    assert json.loads(line)["threshold"] == stored > 0


def numbered_rows(start, end):
    return "".join(f"{i}.5,{i}.25\n" for i in range(start, end))


@pytest.mark.parametrize("block_chars", [1, 1 << 16])
def test_a_torn_line_is_left_out_and_counted(tmp_path, caplog, monkeypatch, block_chars):
    monkeypatch.setattr(csv_file, "READ_BLOCK_CHARS", block_chars)
    row, zeros = "77.5,77.25\n", "\0" * 300
    glued = [start + gap + row for start in ("3.", "3.5,", "3.5,3") for gap in ("", zeros)]
    others = [f"3{zeros}{row}", f"3.5,3{zeros}\n", "3.\n", "3load,wet\n", '3.5,"3\n', "3.5,3e\n"]
    for number, torn in enumerate(glued + others):
        caplog.clear()
        folder = tmp_path / str(number)
        put(folder, {0: f"load,wet\n{numbered_rows(0, 6)}{torn}{numbered_rows(6, 12)}"})
        file = csv_file.CsvFile(folder / "0.csv", Csv())
        found = [block.rows for block in file.read_blocks(TableColumns(["load", "wet"], {}))]
        assert np.concatenate(found).tolist() == [[i + 0.5, i + 0.25] for i in range(12)], torn
        assert file.source.skipped_lines == 1
        assert "without 1 torn line, first line 8" in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("quote", ["", '"'])
@pytest.mark.parametrize("gap", ["", "\0" * 99], ids=["glued", "zeros"])
def test_a_log_with_times_can_be_torn_at_any_byte(tmp_path, gap, quote):
    lines = [quote + line.replace(",", f"{quote},", 1) for line in day(0).splitlines(True)]
    for end in range(len(lines[12])):
        put(tmp_path, {0: "".join([*lines[:12], lines[12][:end], gap, *lines[13:]])})
        for keys in ({}, {"missing": "previous"}):
            found = [list(row) for row in rows(tmp_path, **keys)[0] if row[0] != 12]
            assert found == [[i, i + 0.5] for i in range(24) if i not in (11, 12)], end


@pytest.mark.parametrize(
    "text",
    [(numbered_rows(0, 20) + "1.5,2,3\n") * 9, numbered_rows(0, 400) + "1.5,2,3\n" * 3],
    ids=["many", "a new column"],
)
def test_other_damage_than_a_few_torn_lines_is_refused(tmp_path, text):
    put(tmp_path, {0: f"load,wet\n{text}"})
    with pytest.raises(DataError, match="it has 3 cells"):
        rows(tmp_path)
