"""`hierfl predict` and `load_model(...).predict`: a trained model and new samples."""

from __future__ import annotations

import csv
import io
import json
import os
import subprocess
import sys
import threading
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree
from zipfile import ZipFile

import numpy as np
import pytest
from torch import nn

import hierfl as api
from hierfl.config import load_config
from hierfl.errors import ConfigError
from hierfl.learning.data.datasets import load_builtin_dataset
from hierfl.learning.inference.predict_files import score_paths
from hierfl.learning.inference.predict_tables import STDIN_PATH
from hierfl.learning.inference.predictor import TorchPredictor
from hierfl.learning.inference.scores_file import open_scores_file
from hierfl.learning.runtime.dataset_sources import BUILTIN_DATASET_FACTS
from hierfl.learning.training.tasks import make_task
from tests.support.suite.expected_warnings import NOTHING_HELD_OUT, expect_warnings

GARDEN = """
runtime: memory
data:
  dataset: {csv: {target: state}}
  root: data/{name}
  partition: {kind: own}
model: mlp
algorithm: {edge_steps: 10, rounds: 6, lr: 0.01}
edges: [{name: house, devices: [pi-1, pi-2]}]
"""
ROWS = [
    {"town": "Oslo", "soil": 10.0, "heat": 20.0, "state": "dry"},
    {"town": "Bern", "soil": 60.0, "heat": 20.0, "state": "wet"},
]
NEW = "note,heat,soil,town\nx,20,9,Oslo\ny,21,61,Bern\nz,20,,Bern\n"


@pytest.fixture(scope="module")
def garden(tmp_path_factory):
    """The folder of a run that tells wet soil from dry soil."""
    folder = tmp_path_factory.mktemp("garden")
    rng = np.random.default_rng(0)
    for name in ("pi-1", "pi-2"):
        (folder / "data" / name).mkdir(parents=True)
        with (folder / "data" / name / "1.csv").open("w", newline="") as file:
            table = csv.DictWriter(file, [*ROWS[0]])
            table.writeheader()
            for row in ROWS * 40:
                table.writerow(row | {"soil": row["soil"] + rng.normal()})
    (folder / "t.yaml").write_text(GARDEN)
    with expect_warnings(NOTHING_HELD_OUT):
        api.run(folder / "t.yaml", out=folder / "run", progress=False)
    return folder / "run"


def tables():
    """Two rows, one dry and one wet, as people hold them."""
    rows = [{name: cell for name, cell in row.items() if name != "state"} for row in ROWS]
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    found = {
        "dicts": rows,
        "columns": columns,
        "texts": [{name: str(cell) for name, cell in row.items()} for row in rows],
        "structured": np.array([(10.0, "Oslo", 20), (60.0, "Bern", 20)], "f8,U8,i4"),
    }
    found["structured"].dtype.names = ("soil", "town", "heat")
    for library in ("pandas", "polars"):
        try:
            found[library] = __import__(library).DataFrame(columns)
        except ImportError:
            continue
    return found


@pytest.mark.parametrize("kind", tables())
def test_tables_of_any_library_are_matched_by_name(garden, kind):
    model = api.load_model(garden)
    assert model.predict(tables()[kind]).tolist() == ["dry", "wet"]


def test_one_row_gaps_and_unknown_words(garden, caplog):
    model = api.load_model(garden)
    assert model.predict({"Soil": 61, "heat": 19, "town": "Rome"}).tolist() == ["wet"]
    assert "no device had 'Rome' as town" in caplog.text
    scores = model.scores([{"soil": None, "heat": 1, "town": "Oslo"}, {**ROWS[0], "town": None}])
    assert scores["class"].tolist() == [None, "dry"] and np.isnan(scores["probability"][0])
    with pytest.raises(api.HierflError, match="there is no column 'soil'"):
        model.predict([{"heat": 20, "town": "Oslo"}])
    with pytest.raises(api.HierflError, match="column 'soil': 'much' is not a number"):
        model.predict([{"soil": "much", "heat": 20, "town": "Oslo"}])


def test_a_row_of_a_table_and_messages_with_more_than_is_needed(garden):
    model = api.load_model(garden)
    row = {"soil": "61", "heat": 19, "town": "Bern", "tags": ["a", "b"]}
    assert model.predict(row).tolist() == ["wet"]

    class Row:  # what hierfl uses of a row of pandas
        ndim = 1
        to_dict = staticmethod(lambda: row)

    assert model.predict(Row()).tolist() == ["wet"]
    assert model.predict({"soil": [], "heat": [], "town": []}).tolist() == []
    for data, said in [
        ("new.csv", "'new.csv' is not a sample"),
        ([[20, 61, 0]], "rows in a list have no names"),
        ({"soil": [1, 2], "heat": [1], "town": ["Bern", "Bern"]}, "equally many rows"),
    ]:
        with pytest.raises(api.HierflError, match=said):
            model.predict(data)


def test_files_become_rows_with_names_of_classes(hierfl, garden):
    Path("new.csv").write_text(NEW)
    code, out, err = hierfl("predict", str(garden), "new.csv")
    assert code == 0, err
    rows = [*csv.DictReader(io.StringIO(out))]
    assert [(row["row"], row["class"]) for row in rows] == [("1", "dry"), ("2", "wet"), ("3", "")]
    assert float(rows[0]["probability"]) > 0.5 and not rows[2]["probability"]
    hierfl("predict", str(garden), "new.csv", "new.csv", "--json", "--out", "out.jsonl")
    lines = [json.loads(line) for line in Path("out.jsonl").read_text().splitlines()]
    assert [line["class"] for line in lines] == ["dry", "wet", None] * 2
    assert {line["file"] for line in lines} == {"new.csv"}
    code, _, err = hierfl("predict", str(garden), "absent.csv")
    assert code == 2 and "absent.csv does not exist" in err


def test_a_model_that_computes_with_fewer_bits_predicts():
    class Short(nn.Module):
        def forward(self, inputs):
            return inputs.flatten(1)[:, :10].bfloat16()

    config = load_config(None, ["data.dataset=digits"])
    predictor = TorchPredictor(Short(), make_task(config), config, BUILTIN_DATASET_FACTS["digits"])
    images = np.zeros((1, 1, 8, 8), np.uint8)
    images[0, 0, 0, 7] = 16
    assert predictor.scores(images)["class"].tolist() == [7]


def test_no_file_is_replaced_before_the_samples_are_read(hierfl, garden):
    Path("new.csv").write_text(NEW)
    Path("wrong.csv").write_text("a,b\n1,2\n")
    for command in (("predict", garden, "new.csv"), ("evaluate", garden, "--data", "new.csv")):
        code, _, err = hierfl(*command, "--out", "./new.csv")
        assert code == 2 and "new.csv has the samples, and would be replaced" in err
    assert Path("new.csv").read_text() == NEW
    assert hierfl("predict", garden, "new.csv", "--out", "out.csv").code == 0
    before = Path("out.csv").read_bytes()
    assert hierfl("predict", garden, "wrong.csv", "--out", "out.csv").code == 1
    assert Path("out.csv").read_bytes() == before


def test_large_predictions_keep_their_digits(tmp_path):
    with open_scores_file(tmp_path / "out.csv") as write:
        write({"prediction": np.float32([1234567.25, 0.1234567, np.nan])}, "")
    assert (tmp_path / "out.csv").read_text().split() == [
        "row,prediction",
        "1,1234567.25",
        "2,0.123457",
        "3,",
    ]
    with open_scores_file(tmp_path / "out.json", as_json=True) as write:
        write({"mse": np.float32([0.5, np.inf])}, "")
    assert [json.loads(line)["mse"] for line in (tmp_path / "out.json").open()] == [0.5, None]


def test_a_workbook_has_texts_and_numbers(tmp_path):
    names = np.array(["Äpfel", "=1+1", "a<b\x1b", None, "007"], object)
    values = np.float32([0.1234567, np.nan, np.inf, -2, 1234567.25])
    with open_scores_file(tmp_path / "out.xlsx", files=True) as write:
        write({"class": names[:2], "Größe": values[:2]}, "a.csv")
        write({"class": names[2:], "Größe": values[2:]}, "b.csv")
    with ZipFile(tmp_path / "out.xlsx") as archive:
        assert archive.testzip() is None
        for name in archive.namelist():
            ElementTree.fromstring(archive.read(name))
        sheet = ElementTree.fromstring(archive.read("xl/worksheets/sheet1.xml"))
    cells = {cell.attrib["r"]: "".join(cell.itertext()) for cell in sheet.findall(".//{*}c")}
    table = [
        ["file", "row", "class", "Größe"],
        ["a.csv", "1", "Äpfel", "0.123457"],
        ["a.csv", "2", "=1+1", ""],
        ["b.csv", "1", "a<b_x001B_", "inf"],
        ["b.csv", "2", "", "-2"],
        ["b.csv", "3", "007", "1234567.25"],
    ]
    places = (f"{column}{row}" for row in range(1, 7) for column in "ABCD")
    assert cells == {at: text for at, text in zip(places, chain(*table), strict=True) if text}


def test_a_workbook_needs_its_package(tmp_path, monkeypatch):
    (tmp_path / "out.xlsx").write_text("kept")
    monkeypatch.setitem(sys.modules, "xlsxwriter", None)
    with (
        pytest.raises(ConfigError, match="XlsxWriter") as error,
        open_scores_file(tmp_path / "out.xlsx"),
    ):
        pass
    assert "hierfl[excel]" in error.value.hint
    assert (tmp_path / "out.xlsx").read_text() == "kept"


def test_exported_model_predicts_like_its_run(hierfl, garden):
    """A model folder has all that is needed, and the description says from where it is."""
    assert hierfl("export", str(garden), "--out", "model").code == 0
    Path("new.csv").write_text(NEW)
    here, there = (hierfl("predict", str(place), "new.csv").out for place in ("model", garden))
    assert here == there and "wet" in here
    about = json.loads(Path("model/model.json").read_text())
    summary = json.loads((garden / "summary.json").read_text())
    assert (about["round"], about["model_sha256"]) == (6, summary["model_sha256"])
    assert about["learnt_from"]["labels"] == ["dry", "wet"]
    Path("model/model.json").write_text(json.dumps(about | {"format": 99, "release": "7.0.0"}))
    code, _, err = hierfl("predict", "model", "new.csv")
    assert code == 2 and "Install hierfl 7.0.0." in err
    Path("model/model.json").write_text("{}")
    code, _, err = hierfl("predict", "model", "new.csv")
    assert code == 2 and "model/model.json is damaged" in err


def test_onnx_graph_predicts_the_same_without_pytorch(hierfl, garden):
    for package in ("onnx", "onnxscript", "onnxruntime"):
        pytest.importorskip(package)
    assert hierfl("export", garden, "--out", "model").code == 0
    Path("new.csv").write_text(NEW)
    there = hierfl("predict", garden, "new.csv").out
    code = "import sys; from hierfl.cli import main; sys.argv[1:] = 'predict', 'model', 'new.csv'\n"
    code += "try: main()\nfinally: print('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    *rows, has_torch = done.stdout.splitlines()
    assert has_torch == "False", done.stderr
    assert [row.split(",")[:2] for row in rows] == [
        row.split(",")[:2] for row in there.splitlines()
    ]


def test_a_file_that_grows_is_followed_row_by_row(garden, tmp_path):
    """A line counts when it is complete; one that is damaged is left out."""
    model, file = api.load_model(garden), tmp_path / "new.csv"
    file.write_text("soil,heat,town\n10,20,Oslo\n60,2")
    found = score_paths(model, [tmp_path], follow=True)
    assert next(found)[1]["class"].tolist() == ["dry"]
    with file.open("a") as stream:
        stream.write("0,Bern\nmuch,20,Oslo\n11,20,Oslo\n")
    classes = [next(found)[1]["class"].tolist() for _ in range(2)]
    assert classes == [["wet"], ["dry"]]
    file.write_text("heat,soil,town\n20,60,Bern\n")  # replaced by another one
    assert next(found)[1]["class"].tolist() == ["wet"]


def test_a_model_of_built_in_data_is_applied_to_files(hierfl):
    """Not to the data set's own samples, whatever the file is."""
    pillow = pytest.importorskip("PIL.Image")
    keys = ("--set", "data.dataset=digits", "--set", "model=mlp", "--set", "algorithm.rounds=1")
    assert hierfl("run", *keys, "--set", "runtime=memory", "--out", "run").code == 0
    images, labels = load_builtin_dataset("digits").test
    np.savez("all.npz", x=images.numpy(), y=labels.numpy())
    assert hierfl("evaluate", "run", "--data", "all.npz").out == hierfl("evaluate", "run").out
    np.savez("some.npz", x=images[:2].numpy())
    pillow.fromarray(images[0, 0].numpy()).save("0.png")
    several, single = (
        hierfl("predict", "run", name).out.splitlines() for name in ("some.npz", "0.png")
    )
    assert len(several) == 3 and several[:2] == single
    Path("rows.csv").write_text("a,b\n1,2\n")
    for command in ("predict", "run", "rows.csv"), ("evaluate", "run", "--data", "rows.csv"):
        assert hierfl(*command).code == 1
    Path("empty").mkdir()
    assert "empty: there are no pictures" in hierfl("predict", "run", "empty").err


def test_an_error_names_standard_input(garden, monkeypatch):
    """Not a file in which its begin was."""
    model = api.load_model(garden)
    for text, said in [("a,b\n1,2\n", "there is no column"), ("", "the file is empty")]:
        reading, writing = os.pipe()
        os.write(writing, text.encode())
        os.close(writing)
        monkeypatch.setattr("sys.stdin", SimpleNamespace(fileno=lambda: reading))  # noqa: B023
        with pytest.raises(api.HierflError, match=f"^standard input: {said}"):
            next(score_paths(model, [STDIN_PATH]))
        os.close(reading)


def test_rows_of_a_pipe_are_answered_as_they_come(garden, monkeypatch):
    reading, writing = os.pipe()
    monkeypatch.setattr("sys.stdin", SimpleNamespace(fileno=lambda: reading))
    found = score_paths(api.load_model(garden), [STDIN_PATH])
    os.write(writing, b"soil;heat;town\n10,5;20;Oslo\n")
    assert next(found)[1]["class"].tolist() == ["dry"]
    os.write(writing, b"60,5;20;Bern")
    threading.Timer(0.01, os.close, [writing]).start()
    assert next(found)[1]["class"].tolist() == ["wet"]
    assert next(found, None) is None
    os.close(reading)


def test_predictions_are_those_of_an_evaluation(hierfl, garden):
    data = str(garden.parent / "data" / "pi-1" / "1.csv")
    assert hierfl("evaluate", str(garden), "--data", data, "--out", "scores.csv").code == 0
    code, out, err = hierfl("predict", str(garden), data)
    assert code == 0, err
    both = (
        [*csv.DictReader(io.StringIO(out))],
        [*csv.DictReader(io.StringIO(Path("scores.csv").read_text()))],
    )
    assert [row["class"] for row in both[0]] == [row["class"] for row in both[1]]
    assert [float(row["probability"]) for row in both[0]] == pytest.approx(
        [float(row["probability"]) for row in both[1]], rel=1e-5
    )


@pytest.mark.medium
def test_pictures_are_told_apart_one_by_one_and_in_folders(hierfl, monkeypatch):
    pillow = pytest.importorskip("PIL.Image")
    draw = np.random.default_rng(0)
    for name, channel in (("red", 0), ("blue", 2)):
        Path("data", name).mkdir(parents=True)
        for number in range(30):
            pixels = draw.integers(0, 60, (6, 6, 3), np.uint8)
            pixels[..., channel] += 150
            pillow.fromarray(pixels).save(f"data/{name}/{number}.png")
    Path("t.yaml").write_text("""
runtime: memory
model: mlp
data: {root: data, dataset: {images: {}}, validation: 0.2}
algorithm: {edge_steps: 5, rounds: 3, lr: 0.01, batch_size: 8}
edges: [{name: house, devices: 2}]
""")
    result = hierfl("run", "t.yaml", "--out", "run")
    assert result.code == 0, result.err
    code, out, err = hierfl("predict", "run", "data/red/3.png")
    assert code == 0 and out.splitlines()[1].startswith("1,red,"), err
    lines = hierfl("predict", "run", "data", "--json").out.splitlines()
    found = [json.loads(line) for line in lines]
    assert len(found) == 60 and all(row["class"] in row["file"] for row in found)
    image = pillow.open("data/red/3.png")
    model = api.load_model("run")
    assert model.predict(image).tolist() == ["red"]
    assert model.predict([image.convert("RGBA"), image]).tolist() == ["red", "red"]
    Path("data/red/0.png").write_bytes(b"damaged")
    code, out, err = hierfl("predict", "run", "data/red")
    assert (code, len(out.splitlines())) == (0, 30), err  # of 30, after the names
    assert hierfl("predict", "run", "data/red/0.png").code == 1
    code, _, err = hierfl("predict", "run", "-")
    assert code == 2 and "only tables can be on standard input, not data of images" in err
    pytest.importorskip("pillow_heif").from_pillow(image).save("phone.heic")
    monkeypatch.setattr(
        pillow, "ID", [format_name for format_name in pillow.ID if format_name != "HEIF"]
    )  # as at first
    code, out, err = hierfl("predict", "run", "phone.heic")
    assert code == 0 and out.splitlines()[1].startswith("1,red,"), err
