"""`hierfl init` says what it will learn from what, and asks where the files leave a choice."""

from __future__ import annotations

import gzip
import json
import logging
import random
import re
import shutil
import sys
from pathlib import Path

import pytest
import yaml

from hierfl.cli import main
from hierfl.cli.run_context import load_resolved_config


@pytest.fixture
def init(tmp_path, monkeypatch, capsys):
    """Return a function that runs `init` on a device's files; it returns output and topology."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])

    def run(files, *options, code=0):
        Path("data/pi").mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            content = text.encode()
            Path("data/pi", name).write_bytes(gzip.compress(content) if ".gz" in name else content)
        with pytest.raises(SystemExit) as end:
            main(["init", "new", "--data", "data", *options])
        output = "".join(capsys.readouterr())
        assert end.value.code == code, output
        return output, None if code else yaml.safe_load(Path("new/topology.yaml").read_text())

    return run


def make_table(separator=",", **columns):
    """Return 60 rows of two readings, and of columns that are functions of the row's number."""
    rng = random.Random(1)
    rows = [
        [f"{rng.random():.2f}", f"{rng.random():.2f}", *(str(f(i)) for f in columns.values())]
        for i in range(60)
    ]
    return "".join(separator.join(row) + "\n" for row in [["x", "z", *columns], *rows])


def make_history(names, is_sorted):
    readings = [
        (f"2026-03-02T{i // 12:02}:{i % 12 * 5:02}:0{k}Z", sensor, value)
        for i in range(60)
        for k, (sensor, value) in enumerate({"door": ("on", "off")[i // 7 % 2], "t": i / 4}.items())
    ]
    rows = sorted(readings, key=lambda row: row[1]) if is_sorted else readings
    return "".join(",".join(map(str, row)) + "\n" for row in [names, *rows])


def get_options(topology):
    return topology["data"]["dataset"]["csv"]


def test_the_hint_after_a_column_of_anomalies_leads_to_a_prediction(init):
    files = {"a.csv": make_table(busy=lambda i: int(i % 10 == 0))}
    output, topology = init(files, "--task", "reconstruction", "--target", "busy")
    assert get_options(topology)["anomaly_label"] == "busy"
    assert "--target COLUMN without --task predicts a column instead" in output
    shutil.rmtree("new")
    assert "learns: predict `busy`" in init(files, "--target", "busy")[0]


def test_a_clear_label_is_no_question(init):
    output, _ = init({"a.csv": make_table(weather=lambda i: "ab"[i % 2]), "notes.bin": "?"})
    assert "learns: predict `weather` from 2 columns (x, z)\n" in output
    assert "1 file is not used: pi/notes.bin" in output
    assert "to decide" not in output and "not inputs" not in output


def test_columns_that_are_no_inputs_are_named_with_the_reason(init):
    table = make_table(
        id=lambda i: i, weather=lambda i: "ab"[i % 2], last=lambda i: f"{i / 7:.3f};"
    )
    output, topology = init({"a.csv": table})
    assert get_options(topology)["features"] == ["x", "z"]
    assert (
        "not inputs: id (it is a row number or a timestamp), "
        "last (its numbers end in a semicolon; remove that from the files to use it)\n"
    ) in output


@pytest.mark.parametrize(
    ("columns", "target"),
    [
        ({"activity": lambda i: i % 3}, "activity"),
        ({"town": lambda i: "ab"[i % 2], "sky": lambda i: "cde"[i % 3]}, "sky"),
        ({"station": lambda i: "ab"[i % 2]}, None),
    ],
)
def test_an_unclear_label_is_a_question(init, columns, target):
    output, topology = init({"a.csv": make_table(**columns)})
    assert get_options(topology).get("target") == target
    assert "to decide" in output
    assert "# To decide" in Path("new/topology.yaml").read_text()


def test_commands_warn_until_the_question_is_removed(init, capsys):
    init({"a.csv": make_table(activity=lambda i: i % 3)})
    file = Path("new/topology.yaml")
    load_resolved_config(file, [])
    line = int(re.search(r"warning: .*, line (\d+): .* question", capsys.readouterr().err)[1])
    lines = file.read_text().splitlines()
    assert lines.pop(line - 1).startswith("# To decide: Which column")
    file.write_text("\n".join(lines))
    load_resolved_config(file, [])
    assert not capsys.readouterr().err


def make_columns(**columns):
    """Return 150 rows of columns that are functions of the row's number."""
    rows = [columns, *([str(cell(i)) for cell in columns.values()] for i in range(150))]
    return "".join(",".join(row) + "\n" for row in rows)


def reading(i):
    return i * 37 % 101 / 8


def minute(number):
    return f"2026-03-02 {number // 60:02}:{number % 60:02}"


@pytest.mark.some(2)
@pytest.mark.parametrize(
    "columns",
    [
        {"time": lambda i: minute(i // 3), "kind": lambda i: "abc"[i % 3], "rssi": reading},
        {"time": lambda i: minute(i % 50), "kind": lambda i: "abc"[i // 50], "rssi": reading},
        {"millis": lambda i: i // 3 * 500, "name": lambda i: "abc"[i % 3]},
        {"model": lambda i: "abc"[i % 3], "rssi": reading, "mic": lambda i: "ppq"[i % 3]},
    ],
)
def test_words_that_tell_sensors_apart_are_no_label(init, columns):
    output, topology = init({"a.csv": make_columns(**columns, value=reading)})
    assert topology["task"] == "reconstruction"
    assert "seems to name sensors" in output


def test_many_numbers_are_a_doubtful_label(init):
    output, _ = init({"a.csv": make_columns(t=reading, state=lambda i: 400 + i % 25)})
    assert "to decide: Is `state` the label, as assumed? It has 25 different numbers." in output


def test_an_axis_is_no_label(init):
    axes = {"x": lambda i: i % 7, "y": lambda i: i % 5, "z": lambda i: i % 11}
    output, _ = init({"a.csv": make_columns(**axes, pose=lambda i: "ab"[i % 2])})
    assert "learns: predict `pose` from 3 columns (x, y, z)" in output
    assert "to decide" not in output


def test_the_number_of_the_label_is_no_feature(init):
    columns = {"label_id": lambda i: i % 3, "odd": lambda i: i % 3 % 2, "code": lambda i: -(i % 3)}
    output, topology = init({"a.csv": make_table(**columns, label=lambda i: "abc"[i % 3])})
    assert get_options(topology)["features"] == ["x", "z", "odd", "code"]
    assert "to decide: Is `code` known when" in output


@pytest.mark.parametrize("style", [".2f", ".18e"])
def test_numbered_classes_can_be_written_as_floats(init, style):
    output, _ = init({"a.csv": make_table(kind=lambda i: format(i % 3, style))})
    assert "learns: predict `kind`" in output


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("sensor", "value", "other"),
    [
        ("entity_id", "state", {"brightness": reading, "mode": lambda i: "pq"[i % 2]}),
        ("tag", "value", {"quality": lambda i: ("good", "bad")[i % 7 == 0]}),
        ("topic", "payload", {"payloadlen": lambda i: 3 + i % 2}),
    ],
)
def test_further_columns_of_a_long_table_are_ignored(init, sensor, value, other):
    columns = {"time": lambda i: minute(i // 3), sensor: lambda i: "abc"[i % 3], value: reading}
    _, topology = init({"a.csv": make_columns(**columns, **other)})
    long = {"time": "time", "sensor": sensor, "value": value, "step": "1min"}
    assert get_options(topology)["long"] == long


def test_the_question_is_asked_on_a_terminal(init, monkeypatch):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    answers = {"Predict what?": "x"}
    monkeypatch.setattr("typer.prompt", lambda text, default, **_: answers.get(text, default))
    output, topology = init({"a.csv": make_table(activity=lambda i: i % 3)})
    assert (topology["task"], get_options(topology)["target"]) == ("regression", "x")
    assert "to decide" not in output


@pytest.mark.parametrize(("target", "task"), [("Level", "classification"), ("z", "regression")])
def test_the_target_decides_the_task(init, target, task):
    output, topology = init({"a.csv": make_table(level=lambda i: i % 3)}, "--target", target)
    assert (topology["task"], get_options(topology)["target"]) == (task, target.lower())
    assert "to decide" not in output


def test_a_target_must_exist(init):
    output, _ = init({"a.csv": make_table()}, "--target", "soil", code=2)
    assert "there is no column 'soil'" in output
    output, _ = init({}, "--task", "classification", code=2)
    assert "looks like a label" in output


def test_readings_in_text_files_are_a_table(init):
    rows = make_table(" ", sky=lambda i: "ab"[i % 2]).partition("\n")[2]
    output, topology = init({"a.txt": rows})
    assert get_options(topology)["names"] == ["column1", "column2", "column3"]
    assert "predict `column3`" in output


def test_rotated_logs_take_the_names_of_the_oldest(init):
    table = make_table(label=lambda i: "ab"[i % 2])
    output, topology = init({"a.csv": table.partition("\n")[2], "a.csv.1.gz": table})
    assert get_options(topology).items() >= {"rotated": True, "target": "label"}.items()
    assert get_options(topology)["names"] == ["x", "z", "label"]
    assert "not used" not in output


def test_json_lines_are_a_table(init):
    lines = [json.dumps({"air": {"t": i / 4}, "occupancy": i % 2 > 0}) + "\n" for i in range(40)]
    output, _ = init({"room.json": "".join(lines)})
    assert "predict `occupancy` from 1 column (air.t)" in output


@pytest.mark.some(2)
@pytest.mark.parametrize("is_sorted", [True, False])
@pytest.mark.parametrize("names", [("last_changed", "entity_id", "state"), ("wann", "was", "wert")])
def test_sensors_of_a_long_table_are_no_label(init, names, is_sorted):
    output, topology = init({"a.csv": make_history(names, is_sorted)})
    long = dict(zip(("time", "sensor", "value", "step"), (*names, "5min"), strict=True))
    assert (topology["task"], get_options(topology)["long"]) == ("reconstruction", long)
    assert "to decide: Which sensor is to be predicted: door, t?" in output


def test_a_sensor_is_the_target(init):
    history = make_history(("time", "sensor", "value"), is_sorted=True)
    output, _ = init({"a.csv": history}, "--target", "door")
    assert "learns: predict `door` from 1 column (t)" in output


def test_an_own_reader_proposes_its_settings(init, monkeypatch):
    Path("beeps.py").write_text(
        "from hierfl import Reader\n"
        "from hierfl.learning.data.readers.base import ReaderProposal\n"
        "class Beeps(Reader):\n"
        "    suffixes = ['.beep']\n"
        "    def read(self, request): ...\n"
        "    @classmethod\n"
        "    def propose_settings(cls, found):\n"
        "        return ReaderProposal({'files': '?.beep'}, task='regression', summary='pitch')\n"
    )
    monkeypatch.delitem(sys.modules, "beeps", raising=False)
    output, topology = init({"a.beep": "1"}, "--reader", "beeps:Beeps")
    assert topology["data"]["dataset"] == {"format": "beeps:Beeps", "options": {"files": "?.beep"}}
    assert (topology["task"], "learns: pitch" in output) == ("regression", True)
    assert "put that module beside topology.yaml" in output


@pytest.mark.parametrize(("rows_per_unit", "series"), [(30, ["unit"]), (2, None)])
def test_the_number_of_a_machine_with_many_rows_names_the_series(init, rows_per_unit, series):
    rows = "".join(f"{i // rows_per_unit},{i % 7}.5,{i % 30}.5\n" for i in range(120))
    _, topology = init({"log.csv": "unit,wear,left\n" + rows}, "--target", "left")
    assert topology["data"]["dataset"]["csv"].get("series") == series


@pytest.mark.parametrize(
    ("name", "form", "rows"),
    [
        *(
            (name, form, rows)
            for name, form in [
                ("patient_id", "{}"),
                ("patient_id", "P{:03}"),
                ("PID", "{}"),
                ("Subject", "s{}"),
            ]
            for rows in (2, 10)
        ),
        ("machine", "M-{:02}", 2),
    ],
)
def test_an_identifier_is_neither_input_nor_label(init, tmp_path, name, form, rows):
    columns = {"result": lambda i: "pq"[i % 2], name: lambda i: form.format(1000 + i // rows)}
    options = get_options(init({"visits.csv": make_table(**columns)})[1])
    assert options["features"] == ["x", "z"]
    assert (options["target"], options["series"]) == ("result", [name])
    (topology,) = tmp_path.rglob("topology.yaml")
    assert f"# `series` keeps the rows with the same `{name}`" in topology.read_text()


def test_init_says_whose_words_all_nodes_learn_and_how_to_keep_a_column(init, tmp_path):
    columns = {
        "login": lambda i: ("jsmith", "akumar", "lwong")[i % 3],
        "person": lambda i: ("Adult Male", "Adult Female")[i // 2 % 2],
        "label": lambda i: "pq"[i % 2],
    }
    init({"rows.csv": make_table(**columns)})
    (topology,) = tmp_path.rglob("topology.yaml")
    assert "All nodes learn the words in `login`." in topology.read_text()
    assert "If such a column has only kinds" in topology.read_text()


def make_long_table(name, values, rows):
    """Return a table in which each value fills some rows, and the target depends on it."""
    lines = [f'{i * 7 % 13}.5,"{v}",{i % len(values)}.5\n' for i, v in enumerate(values * rows)]
    return {"rows.csv": f"hours,{name},wear\n" + "".join(lines)}


TOOLS = [f"T{number:02}" for number in range(1, 25)]
FIRMS = ["Schneider Electric", "Siemens", "ABB", "Johnson Controls"]


@pytest.mark.parametrize(
    ("name", "values", "is_input"),
    [
        ("manufacturer", FIRMS, True),
        ("col3", TOOLS, True),
        ("machine_id", TOOLS, True),
        ("city_id", [1, 2, 3, 4], True),
        ("customer", FIRMS, False),
        ("operator_id", TOOLS, False),
        ("session_id", TOOLS, False),
    ],
)
def test_few_frequent_values_are_an_input_unless_they_name_people(init, name, values, is_input):
    _, topology = init(make_long_table(name, values, 12), "--target", "wear")
    options = get_options(topology)
    assert (name in options.get("features", [name])) == is_input
    assert (options.get("series") == [name]) != is_input


@pytest.mark.parametrize(
    ("name", "form", "is_text"),
    [
        ("address", "flat {0} behind the mill", False),
        ("col3", "{0} Main Street, Springfield", False),
        ("col3", "{0} rue de la Paix", False),
        ("col3", "Lange Gasse {0}, 1010 Wien", False),
        ("col3", "Xiadani Maria Qu{1}", False),
        ("col3", "{0} pumps are too loud", True),
        ("col3", "Replaced the seal of pump {0}", True),
    ],
)
def test_names_and_addresses_bring_in_no_encoder(init, name, form, is_text):
    values = [form.format(number, "e" * number) for number in range(60)]
    init(make_long_table(name, values, 1), "--target", "wear")
    assert ("encoder" in Path("new/topology.yaml").read_text()) == is_text


@pytest.mark.parametrize(
    ("name", "codes", "is_input"), [("Proband", 20, False), ("zone", 6, True), ("type", 20, True)]
)
def test_many_codes_are_an_identifier_under_any_name_but_that_of_a_kind(
    init, name, codes, is_input
):
    columns = {"label": lambda i: "pq"[i // 30], name: lambda i: f"P{i % codes:03}"}
    options = get_options(init({"visits.csv": make_table(**columns)})[1])
    assert (name in options.get("features", [name])) == is_input
    assert (options.get("series") == [name]) != is_input


def test_a_column_of_times_is_called_so(init):
    output, _ = init({"a.csv": make_table(time=lambda i: f"2026-05-01 00:{i:02}:00")})
    assert "not inputs: time (it is a date or time)" in output


def test_a_single_series_is_pointed_to_a_forecast(init):
    rows = "".join(f"2026-05-01 00:{i:02}:00,{i * 7 % 11}.5\n" for i in range(60))
    files = {"a.csv": "time,power\n" + rows}
    output, _ = init(files, "--target", "power", code=1)
    assert "--forecast power" in " ".join(output.split())
    assert "forecast `power`" in init(files, "--forecast", "power")[0]


def test_similar_notes_take_one_line_after_what_is_learned(init, monkeypatch):
    for name in "abc":
        Path("data", name).mkdir(parents=True)
        Path("data", name, "a.csv").write_text(make_table(";"))
    with monkeypatch.context() as patch:
        patch.setattr(logging.getLogger(), "handlers", [])
        patch.setattr(sys, "stderr", sys.stdout)
        output, _ = init({"a.csv": make_table(";")})
    assert output.count("semicolons") == 1
    assert output.index("learns:") < output.index("3 similar notes") < output.index("next:")
