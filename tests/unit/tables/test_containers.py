"""A table has the same values in every container; damage costs a file or a line, and is named."""

from __future__ import annotations

import csv
import gzip
import io
import json
import os
import re
import sys
from datetime import datetime, timedelta

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import xlsxwriter

from hierfl.config import load_config
from hierfl.config.data_section import Csv
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.readers.base import ReadRequest
from hierfl.learning.data.readers.csv_table import CsvReader
from hierfl.learning.data.samples import as_samples
from hierfl.learning.inference.table_input import TableInput
from hierfl.shipping.requirements import list_extra_rules
from hierfl.tables.columns import TableColumns

START = datetime(2026, 1, 5)
NAMES = ["time", "air.t", "light", "state"]
ROWS = [
    [START + timedelta(minutes=i), 1.125 + i, 7 * i % 11, ("naß, kalt", 'a "b"')[i % 2]]
    for i in range(12)
]
KEYS = {"target": "state", "features": ["air.t", "light"]}


def to_csv(rows, names=NAMES):
    text = io.StringIO()
    csv.writer(text).writerows([names, *rows])
    return text.getvalue().encode()


def to_objects(rows):
    return [{"time": time, "air": {"t": t}, "light": x, "state": y} for time, t, x, y in rows]


def to_json_lines(rows):
    lines = (
        json.dumps(record, default=str, ensure_ascii=False) + "\n" for record in to_objects(rows)
    )
    return "".join(lines).encode()


def to_parquet(rows):
    stream = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(to_objects(rows)), stream, row_group_size=5)
    return stream.getvalue()


def to_workbook(rows, far_cell=None):
    stream = io.BytesIO()
    with xlsxwriter.Workbook(stream, {"default_date_format": "dd.mm.yyyy hh:mm"}) as book:
        book.add_worksheet("empty")
        sheet = book.add_worksheet("air")
        sheet.write("B1", "Readings of January")
        for number, row in enumerate([NAMES, *rows], 2):
            sheet.write_row(number, 1, row)
        if far_cell:
            sheet.write(far_cell, 1)
    return stream.getvalue()


CONTAINERS = {
    "air.csv.gz": lambda rows: gzip.compress(to_csv(rows)),
    "air.jsonl": to_json_lines,
    "air.log": lambda rows: to_json_lines(rows).decode().replace("\n", "\r\n").encode("utf-16"),
    "air.json.gz": lambda rows: gzip.compress(to_json_lines(rows)),
    "air.parquet": to_parquet,
    "air.xlsx": to_workbook,
}


def load(folder, files, window=None, **keys):
    for name, content in files.items():
        (folder / name).write_bytes(content)
    reader = CsvReader(Csv(**{"files": "*", **keys}))
    return reader.load(ReadRequest(folder, "classes", "pi", window))


def get_inputs(data):
    batch = as_samples(data.train).get_batch(slice(None))
    return (batch if data.labels is None else batch[0]).tolist()


def read_for_prediction(names, paths, **keys):
    tables = TableInput(Csv(features=names, **keys), lambda _: (TableColumns(names, {}), ()))
    return [row for block in tables.read_blocks(paths) for row in block.rows.tolist()]


def follow(names, **keys):
    """Return a function that returns the rows that files have got since its last call."""
    tables = TableInput(Csv(features=names, **keys), lambda _: (TableColumns(names, {}), ()))
    return lambda *paths: [
        row for block in tables.read_new_blocks(paths) for row in block.rows.tolist()
    ]


@pytest.mark.parametrize("name", CONTAINERS)
def test_values_classes_and_times_are_those_of_the_rows(tmp_path, name):
    data = load(tmp_path, {name: CONTAINERS[name](ROWS)}, **KEYS)
    assert get_inputs(data) == [row[1:3] for row in ROWS]
    targets = as_samples(data.train).get_batch(slice(None))[1]
    assert [data.labels[target] for target in targets] == [row[3] for row in ROWS]
    assert not data.remarks

    with_gap = {name: CONTAINERS[name](ROWS[:5] + ROWS[7:])}
    assert len(load(tmp_path, with_gap, window=3, **KEYS).train) == 2 + 2


@pytest.mark.parametrize("name", ["air.csv.gz", "air.json.gz", "air.parquet", "air.xlsx"])
def test_a_truncated_file_costs_only_itself(tmp_path, name, caplog):
    content = CONTAINERS[name](ROWS)
    data = load(tmp_path, {name: content, f"cut-{name}": content[:-30]}, **KEYS)
    assert len(get_inputs(data)) == len(ROWS)
    assert [*data.remarks] == ["1 of 2 files cannot be read"]
    assert f"cut-{name}" in caplog.text


@pytest.mark.parametrize("name", ["air.parquet", "air.xlsx"])
def test_a_truncated_file_does_not_end_the_predictions_for_its_folder(tmp_path, name, caplog):
    content = CONTAINERS[name](ROWS[:2])
    (tmp_path / f"1{name}").write_bytes(content[:100])
    with pytest.raises(DataError, match="is damaged"):
        read_for_prediction(["light"], [tmp_path], files="*")
    (tmp_path / f"2{name}").write_bytes(content)
    assert read_for_prediction(["light"], [tmp_path], files="*") == [[0], [7]]
    assert f"1{name}: the" in caplog.text


def test_a_line_that_is_not_json_costs_only_itself(tmp_path, caplog):
    lines = to_json_lines(ROWS).splitlines(keepends=True)
    lines[0] = b"rtl_433 version 23.11\n"
    lines[3] = b"[" * 5000 + b"\n"
    lines[4] = b'{"a":' * 21 + b"1" + b"}" * 21 + b"\n"
    lines[-1] = lines[-1][:-9]
    data = load(tmp_path, {"air.log": b"".join(lines)}, **KEYS)
    assert get_inputs(data) == [row[1:3] for row in ROWS[1:3] + ROWS[5:-1]]
    assert [*data.remarks] == ["4 lines of its files cannot be read"]
    assert "line 1 is not JSON" in caplog.text


def test_late_keys_of_json_are_columns_and_errors_name_the_line(tmp_path):
    content = b'{"a": 1}\n' * 600 + b'\n{"a": 2, "xy": [3, true]}\n{"a": null, "xy": [1, 1]}\n'
    data = load(tmp_path, {"a.jsonl": content}, missing="drop")
    assert (data.columns, get_inputs(data)) == (("a", "xy.0", "xy.1"), [[2, 3, 1]])
    with pytest.raises(DataError, match="line 603, column a"):
        load(tmp_path, {}, features=["a"])


def test_inputs_beyond_the_limits_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("hierfl.tables.table_source.MIN_LIMITED_GZIP_BYTES", 1000)
    monkeypatch.setattr("hierfl.tables.binary_tables.MAX_TABLE_CELLS", 47)
    for name, content, message in (
        ("a.csv.gz", gzip.compress(b"a\n" + b"1\n" * 10**6), "more than 200 times"),
        ("b.csv.gz", gzip.compress(gzip.compress(to_csv(ROWS))), "it is compressed"),
        ("a.jsonl", b"".join(b'{"k%d": 1}\n' % i for i in range(2001)), "limit of 2,000"),
        ("a.parquet", to_parquet(ROWS), "it has 48 cells"),
        ("a.xlsx", to_workbook(ROWS, "XFD1048576"), "reaches to cell XFD1048576"),
    ):
        (tmp_path / name).write_bytes(content)
        with pytest.raises(DataError, match=message):
            CsvReader(Csv(files=name)).load(ReadRequest(tmp_path, "none"))


@pytest.mark.parametrize(
    ("name", "module", "extra"),
    [("air.parquet", "pyarrow", "parquet"), ("air.xlsx", "python_calamine", "excel")],
)
def test_extras_are_named(tmp_path, monkeypatch, name, module, extra):
    config = load_config(None, [f"data.dataset={{csv: {{files: {name}, target: state}}}}"])
    assert [rule.extra for rule in list_extra_rules(config, ["device"])] == [extra]
    files = {name: CONTAINERS[name](ROWS)}
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(DataError, match=f"needs the extra {extra}"):
        load(tmp_path, files, **KEYS)


@pytest.mark.parametrize(
    "names",
    [
        ["air.csv.10.gz", "air.csv.2.gz", "air.csv.1", "air.csv"],
        ["air.csv.1", "air.csv.2", "air.csv.3.gz", "air.csv"],
        ["air.csv-20260105.gz", "air.csv-20260106.gz", "air.csv-20260107", "air.csv"],
    ],
)
def test_rotated_logs_are_read_on_request_in_the_order_of_their_times(tmp_path, caplog, names):
    for number, name in enumerate(names):
        content = to_csv(ROWS[3 * number : 3 * number + 3])
        (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith("gz") else content)
    data = load(tmp_path, {}, **KEYS | {"features": ["air.t"]} | {"missing": "drop"})
    assert len(get_inputs(data)) == len(ROWS), "the pattern * matches all"

    def read(window=None, **keys):
        reader = CsvReader(Csv(**KEYS, **keys))
        return reader.load(ReadRequest(tmp_path, "classes", "pi", window))

    data = read()
    assert get_inputs(data) == [row[1:3] for row in ROWS[9:]]
    assert [*data.remarks] == ["it does not use 3 files in its folder; see its log"]
    assert all(text in caplog.text for text in (*names[:3], "rotated: true"))

    (tmp_path / "air.csv.gz").write_bytes(gzip.compress(to_csv(ROWS[9:])))  # a copy
    (tmp_path / "air.csv.bak").write_bytes(to_csv(ROWS))
    assert get_inputs(read(rotated=True)) == [row[1:3] for row in ROWS]
    assert len(read(window=4, rotated=True).train) == len(ROWS) - 4


@pytest.mark.parametrize("name", ["PAR1", "FEA1", "ARROW1", "PK"])
def test_a_name_is_not_taken_for_the_start_of_another_format(tmp_path, name):
    data = load(tmp_path, {"a.csv": f"{name}\tb\n1\t2\n3\t4\n".encode()}, features=[name])
    assert get_inputs(data) == [[1], [3]]


@pytest.mark.parametrize("separator", [",", ";"])
def test_numbers_with_flags_of_quality_are_a_question(tmp_path, separator):
    rows = [["TMP", "SLP"], *([f'"+00{50 + i},1"', f'"1013{i},1"'] for i in range(4))]
    files = {"a.csv": "".join(separator.join(row) + "\n" for row in rows).encode()}
    for name in rows[0]:
        with pytest.raises(DataError, match=f"line 2, column {name}: .* quality flag 1"):
            load(tmp_path, files, features=[name])
    assert get_inputs(load(tmp_path, files, features=["TMP"], decimal=","))[0] == [np.float32(50.1)]


def test_json_lines_are_followed(tmp_path, caplog):
    file = tmp_path / "radio.log"
    poll = follow(["air.t"])
    file.write_bytes(b'{"door": 1}\n')
    assert poll(file) == []
    with file.open("ab", buffering=0) as stream:
        stream.write(b'{"air": {"t": 1.5}}\nnoise\n{"air": {"t"')
        np.testing.assert_equal(poll(file), [[np.nan], [1.5]])  # as without --follow
        stream.write(b": 2}}\n")
        assert poll(file) == [[2]]
    assert "line 3: it is not JSON" in caplog.text


def test_a_followed_folder_gives_each_row_once_while_its_log_rotates(tmp_path):
    poll = follow(["a"], rotated=True)
    (tmp_path / "air.csv.1.gz").write_bytes(gzip.compress(b"a,b\n1,0\n"))
    (tmp_path / "air.csv").write_bytes(b"a,b\n2,0\n3,0\n")
    assert poll(tmp_path) == [[1], [2], [3]]
    (tmp_path / "air.csv.1.gz").rename(tmp_path / "air.csv.2.gz")
    (tmp_path / "air.csv").rename(tmp_path / "air.csv.1")
    assert poll(tmp_path) == []
    (tmp_path / "air.csv").write_bytes(b"a,b\n4,0\n5,0\n6,0\n")
    assert poll(tmp_path) == [[4], [5], [6]]


@pytest.mark.parametrize("rotated_name", ["air.csv.1", "air.csv-20260105.gz"])
def test_rows_just_before_a_rotation_are_followed(tmp_path, rotated_name):
    file = tmp_path / "air.csv"
    poll = follow(["a"])
    (tmp_path / "air.csv.2").write_bytes(b"a,b\n0,0\n")
    os.utime(tmp_path / "air.csv.2", (0, 0))
    file.write_bytes(b"a,b\n1,0\n2,0\n")
    assert poll(file) == [[1], [2]]
    content = file.read_bytes() + b"3,0\n"
    is_packed = rotated_name.endswith(".gz")
    (tmp_path / rotated_name).write_bytes(gzip.compress(content) if is_packed else content)
    file.write_bytes(b"")
    assert poll(file) == [[3]]
    new_rows = [[5], [6]]
    if not is_packed:  # the logger has not opened the new file yet
        (tmp_path / rotated_name).write_bytes(content + b"4,0\n")
        new_rows.insert(0, [4])
    file.write_bytes(b"a,b\n5,0\n6,0\n")
    assert poll(file) == new_rows
    assert poll(file) == []


def test_a_new_folder_needs_no_train_folder_and_its_unused_files_are_named(tmp_path, caplog):
    (tmp_path / "walk").mkdir()
    (tmp_path / "walk" / "1.csv").write_bytes(b"a,b\n1,0\n2,0\n")
    (tmp_path / "2.jsonl").write_bytes(b'{"a": 3}\n')
    assert read_for_prediction(["a"], [tmp_path], files="train/**/*.csv") == [[1], [2]]
    assert follow(["a"], files="train/**/*.csv")(tmp_path) == [[1], [2]]
    assert caplog.text.count("1 file is not used: 2.jsonl") == 2


def test_a_followed_parquet_file_whose_writer_pauses_is_read_later(tmp_path):
    poll = follow(["light"], files="*.parquet")
    content = to_parquet(ROWS[:2])
    (tmp_path / "1.parquet").write_bytes(content[:100])
    assert [poll(tmp_path) for _ in range(2)] == [[], []]
    (tmp_path / "1.parquet").write_bytes(content)
    assert [poll(tmp_path) for _ in range(3)] == [[], [[0], [7]], []]


def test_new_parquet_files_are_followed(tmp_path):
    poll = follow(["light"], files="*.parquet")
    assert poll(tmp_path) == []
    (tmp_path / "1.parquet").write_bytes(to_parquet(ROWS[:2]))
    assert [poll(tmp_path) for _ in range(3)] == [[], [[0], [7]], []]


# -- long tables -----------------------------------------------------------------------------------

LONG = {"time": "at", "sensor": "entity", "value": "state", "step": "1min"}


def to_long_csv(readings):
    rows = [(name, value, f"{START + timedelta(seconds=at)}Z") for at, name, value in readings]
    return to_csv(rows, ["entity", "state", "at"])


@pytest.mark.parametrize("hold", [None, 2])
def test_each_row_of_a_long_table_has_the_last_readings(tmp_path, hold):
    rng = np.random.default_rng(1)
    readings = [
        (at / 8, str(rng.choice(["a", "b"])), rng.choice(["unavailable", *map(str, range(9))]))
        for at in rng.choice(8 * 3600, 80, replace=False).tolist()
    ]
    expected = []
    for minute in range(int(min(readings)[0] // 60), int(max(readings)[0] // 60) + 1):
        earlier = sorted(reading for reading in readings if reading[0] < 60 * (minute + 1))
        last = {name: (at // 60, value) for at, name, value in earlier}
        cells = [
            value
            for at, value in (last[name] for name in sorted(last))
            if value != "unavailable" and minute - at <= (hold or 99)
        ]
        if len(cells) == 2:
            expected.append([*map(float, cells)])
    files = {"1.csv": to_long_csv(readings[:30]), "2.csv": to_long_csv(readings[30:])}
    data = load(tmp_path, files, long=LONG | {"hold": hold and f"{hold}min"}, missing="drop")
    assert (data.columns, get_inputs(data)) == (("a", "b"), expected)


def test_states_of_a_long_table_are_words(tmp_path):
    readings = [(60 * i, "t", i) for i in range(6)]
    readings += [(0, "door", "off"), (130, "door", "unavailable"), (250, "door", "on")]
    data = load(tmp_path, {"a.csv": to_long_csv(readings)}, long=LONG, missing="drop")
    assert data.columns == ("door=off", "door=on", "t")
    assert get_inputs(data) == [[1, 0, 0], [1, 0, 1], [0, 1, 4], [0, 1, 5]]
    assert [*load(tmp_path, {}, long=LONG, missing="drop", target="door").labels] == ["off", "on"]
    message = "at 2026-01-05T00:02:00: the cell in column door is empty"
    with pytest.raises(DataError, match=re.escape(message)):
        load(tmp_path, {}, long=LONG, target="door")


def test_a_wrong_time_in_a_long_table(tmp_path):
    content = to_long_csv([(60 * i, "t", i) for i in range(6)])
    data = load(tmp_path, {"a.csv": content + b"t,7,never\r\n"}, long=LONG)
    assert (len(get_inputs(data)), [*data.remarks]) == (6, ["1 line of its files cannot be read"])
    with pytest.raises(DataError, match=r"from 1997-01-01T00:00:00 to .* the limit is 1,000,000"):
        load(tmp_path, {"a.csv": content + b"t,7,1997-01-01 00:00:00\r\n"}, long=LONG)


def test_the_long_tables_of_two_folders_are_not_merged(tmp_path):
    folders = [tmp_path / "1", tmp_path / "2"]
    for number, folder in enumerate(folders):
        folder.mkdir()
        for name in "ab":
            readings = [(60 * i + number, name, 10 * number + i) for i in range(2)]
            (folder / f"{name}.csv").write_bytes(to_long_csv(readings))
    names = ["a", "b"]
    assert read_for_prediction(names, folders, long=LONG) == [[0, 0], [1, 1], [10, 10], [11, 11]]
    assert read_for_prediction(names, [*folders[0].iterdir()], long=LONG) == [[0, 0], [1, 1]]
    with pytest.raises(ConfigError, match="one long table"):
        follow(names, long=LONG)(*folders)


def test_all_files_and_new_lines_of_a_long_table_have_one_order_of_day_and_month(tmp_path):
    long = LONG | {"step": "24h"}
    files = {
        f"{day}.csv": to_csv([("a", day, f"03/0{day}/2025 10:00")], ["entity", "state", "at"])
        for day in (4, 5, 6)
    }
    assert get_inputs(load(tmp_path, files, long=long)) == [[4], [5], [6]]
    poll = follow(["a"], long=long)
    assert poll(tmp_path) == [[4], [5]]
    (tmp_path / "6.csv").write_bytes(files["6.csv"] + b"a,7,03/07/2025 10:00\n")
    assert poll(tmp_path) == [[6]]


def test_late_and_damaged_readings_of_a_followed_long_table_are_reported(tmp_path, caplog):
    file = tmp_path / "a.csv"
    poll = follow(["a", "b"], long=LONG)
    file.write_bytes(to_long_csv([(0, "a", 1), (5, "b", 2), (70, "a", 3)]))
    assert poll(file) == [[1, 2]]
    with file.open("ab", buffering=0) as stream:
        stream.write(b"b,9,\nb,9,\na,4,2026-01-05 00:02:00Z\n")
        assert poll(file) == [[3, 2]]
        assert "without 2 lines" in caplog.text and "have arrived after" not in caplog.text
        stream.write(b"b,5,2026-01-05 00:01:30Z\n")
        assert poll(file) == []
    assert "have arrived after the rows of their times" in caplog.text


def test_a_long_table_is_followed_one_step_behind(tmp_path):
    readings = [(0, "a", 1), (5, "b", 2), (70, "a", 3), (130, "b", 4), (135, "a", 5), (200, "a", 6)]
    poll = follow(["a", "b"], long=LONG)
    rows = []
    for count in range(1, len(readings) + 1):
        (tmp_path / "a.csv").write_bytes(to_long_csv(readings[:count]))
        rows.append(poll(tmp_path / "a.csv"))
    assert rows == [[], [], [[1, 2]], [[3, 2]], [], [[5, 4]]]
