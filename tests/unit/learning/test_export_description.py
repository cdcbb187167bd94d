"""An export's description is enough to compute the answers of `predict` in another program."""

from __future__ import annotations

import csv
import json
import re
from pathlib import Path

import numpy as np
import pytest
import torch

import hierfl as api
from tests.unit.conftest import Run

TOPOLOGY = """
runtime: memory
model: linear
data: {root: "data/{name}", partition: {kind: own}, validation: 0.2}
algorithm: {name: hier-sgd, lr: 0.1, edge_steps: 5, rounds: 1}
edges: [{name: east, devices: [a]}]
"""
FEATURES = "features: [volts, room, counter]"
REGRESSION = ["task=regression", f"data.dataset={{csv: {{target: [watts, amps], {FEATURES}}}}}"]
SETTINGS = {
    "regression": REGRESSION,
    "unscaled": [
        "task=regression",
        "data.dataset={csv: {target: amps, features: [room]}}",
        "data.standardize=none",
    ],
    "window": [*REGRESSION, "data.window=3"],
    "classification": [f"data.dataset={{csv: {{target: state, {FEATURES}}}}}"],
    "reconstruction": ["task=reconstruction", f"data.dataset={{csv: {{{FEATURES}}}}}"],
}
CODES = [
    "task=regression",
    "data.dataset={csv: {target: watts, features: [volts, room], missing: mean}}",
    "data.dataset.csv.missing_values=[-127, 0, M]",
]
TABLE = "data/a/log.csv"


def train(hierfl: Run, kind: str) -> list[dict]:
    """Train a run on a table whose columns have very different scales; return the rows."""
    rng = np.random.default_rng(0)
    rows = [
        {
            "volts": round(rng.normal(230, 4), 2),
            "room": ("Küche", "hall")[i % 2],
            "counter": 5_432_100 + int(rng.integers(20)),
            "watts": round(rng.normal(2000, 500)),
            "amps": round(rng.normal(0.5, 0.1), 3),
            "state": ("on", "off", "idle")[i % 3],
        }
        for i in range(60)
    ]
    if kind == "codes":
        for row in rows[5::6]:
            row["volts"] = -127
    Path(TABLE).parent.mkdir(parents=True)
    with open(TABLE, "w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)
    Path("t.yaml").write_text(TOPOLOGY)
    options = [
        part for setting in (SETTINGS | {"codes": CODES})[kind] for part in ("--set", setting)
    ]
    result = hierfl("run", "t.yaml", "--out", "run", *options)
    assert result.code == 0, result.err
    return rows


def parse_printed_part(text: str) -> dict:
    found = re.findall(r"^  \d+: (\S+)(?:  \(mean (\S+), std (\S+)\))?$", text, re.MULTILINE)
    return {
        "names": [name for name, _, _ in found],
        "mean": [float(mean) for _, mean, _ in found if mean],
        "std": [float(std) for _, _, std in found if std],
    }


def build_inputs(rows: list[dict], inputs: dict, kind: str, dtype=np.float32) -> np.ndarray:
    def read_cell(row: dict, name: str) -> float:
        column, _, word = name.partition("=")
        return row[column] == word if word else row[column]

    table = np.array([[read_cell(row, name) for name in inputs["names"]] for row in rows], float)
    table = (table - (inputs["mean"] or 0)) / (inputs["std"] or 1)
    if kind == "window":
        table = np.stack([table[:-2], table[1:-1], table[2:]], 1)
    return table.astype(dtype)


def check_outputs(hierfl: Run, rows: list[dict], values: np.ndarray, outputs: dict, kind) -> None:
    _, out, err = hierfl("predict", "run", TABLE)
    predicted = list(csv.DictReader(out.splitlines()))[-len(values) :]
    values = values * np.array(outputs["std"] or 1.0) + (outputs["mean"] or 0)
    if kind == "classification":
        assert "class is state" in err
        assert [outputs["names"][i] for i in values.argmax(1)] == [r["class"] for r in predicted]
    elif kind == "reconstruction":
        raw = build_inputs(rows, {**outputs, "mean": [], "std": []}, kind, np.float64)
        errors = (((values - raw) / (outputs["std"] or outputs["error_std"])) ** 2).mean(1)
        assert errors == pytest.approx([float(row["mse"]) for row in predicted], rel=1e-3)
    else:
        columns = {target: column for column, target in re.findall(r"(predi\w+) is (\w+)", err)}
        assert outputs["names"] == (["amps"] if kind == "unscaled" else ["watts", "amps"])
        for name, column in zip(outputs["names"], values.T, strict=True):
            expected = [float(row[columns[name]]) for row in predicted]
            assert column == pytest.approx(expected, rel=1e-3)
            if kind != "unscaled":  # each column has the magnitude of its own target
                assert column.mean() == pytest.approx(rows[0][name], rel=0.9)


@pytest.mark.parametrize("kind", SETTINGS)
def test_the_printed_description_reproduces_predict(hierfl: Run, kind: str) -> None:
    rows = train(hierfl, kind)
    printed = hierfl("export", "run", "--out", "model.pt").out
    inputs, outputs = map(parse_printed_part, printed.split("its outputs"))
    stored = json.loads(Path("model.pt.json").read_bytes())
    for part, said in ((stored["inputs"], inputs), (stored["outputs"], outputs)):
        assert part["names"] == said["names"]
        assert part["mean"] + part["std"] == pytest.approx(said["mean"] + said["std"], rel=1e-5)
    module = api.load_model("run").model()
    module.load_state_dict(torch.load("model.pt"))
    values = module(torch.from_numpy(build_inputs(rows, inputs, kind))).detach().numpy()
    check_outputs(hierfl, rows, values, outputs, kind)
    raw = build_inputs(rows, {**inputs, "mean": [], "std": []}, kind)
    values = api.load_model("run").model(standardizes=True)(torch.from_numpy(raw))
    check_outputs(hierfl, rows, values.detach().numpy(), outputs, kind)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options"), [*((kind, []) for kind in SETTINGS), ("regression", ["--standardize"])]
)
def test_an_onnx_file_answers_raw_readings_like_predict(
    hierfl: Run, kind: str, options: list[str]
) -> None:
    runtime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    rows = train(hierfl, kind)
    result = hierfl("export", "run", "--out", "model.onnx", *options)
    assert result.code == 0, result.err
    session = runtime.InferenceSession("model.onnx")
    metadata = session.get_modelmeta().custom_metadata_map
    assert re.fullmatch(r"the last model of \w+, after round 1", metadata["model"])
    inputs, outputs = (json.loads(metadata[key]) for key in ("inputs", "outputs"))
    assert inputs["shape"] == session.get_inputs()[0].shape[1:]
    assert not any(part[key] for part in (inputs, outputs) for key in ("mean", "std"))
    dtype = np.float64  # float32 would round the counter
    if kind == "unscaled":
        dtype = np.float32
    (values,) = session.run(None, {"input": build_inputs(rows, inputs, kind, dtype)})
    check_outputs(hierfl, rows, values, outputs, kind)


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [np.float32, pytest.param(np.int64, marks=pytest.mark.slow)])
def test_an_onnx_file_gives_the_known_answer(hierfl: Run, dtype: type) -> None:
    runtime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    readings = np.random.default_rng(0).normal([20, 1000], [3, 10], (200, 2)).astype(dtype)
    Path("data/a").mkdir(parents=True)
    np.savez("data/a/log.npz", x=readings, y=np.float32(readings @ [5, 0.4]))
    Path("t.yaml").write_text(TOPOLOGY)
    settings = ["task=regression", "data.dataset={npz: {}}", "algorithm.rounds=40"]
    result = hierfl("run", "t.yaml", "--out", "run", *(f"--set={one}" for one in settings))
    assert result.code == 0, result.err
    result = hierfl("export", "run", "--out", "model.onnx")
    assert result.code == 0, result.err
    session = runtime.InferenceSession("model.onnx")
    (power,) = session.run(None, {"input": [[22.0, 1005.0]]})
    assert power.item() == pytest.approx(5 * 22 + 0.4 * 1005, abs=0.1)


@pytest.mark.slow
def test_the_graph_of_a_folder_names_its_columns_and_targets(hierfl: Run) -> None:
    runtime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    train(hierfl, "regression")
    assert hierfl("export", "run", "--out", "model").code == 0
    metadata = runtime.InferenceSession("model/scores.onnx").get_modelmeta().custom_metadata_map
    assert "room=Küche" in json.loads(metadata["inputs"])["names"]
    assert json.loads(metadata["outputs"])["names"] == ["watts", "amps"]
    assert "prediction_0 is watts, prediction_1 is amps" in hierfl("predict", "model", TABLE).err


def test_a_description_lists_the_codes_that_the_file_would_take_as_readings(hierfl: Run) -> None:
    train(hierfl, "codes")
    printed = hierfl("export", "run", "--out", "model.pt").out
    for text in (printed, json.loads(Path("model.pt.json").read_bytes())["inputs"]["text"]):
        assert "-127, 0, -999, -999.25," in text and "(in any numeric column)" in text


@pytest.mark.slow
def test_an_onnx_file_takes_codes_as_missing_like_predict(hierfl: Run) -> None:
    runtime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    row = train(hierfl, "codes")[0]
    assert hierfl("export", "run", "--out", "model.onnx").code == 0
    session = runtime.InferenceSession("model.onnx")
    inputs = json.loads(session.get_modelmeta().custom_metadata_map["inputs"])
    assert "volts=<missing>" in inputs["names"]
    rows = [row | {"volts": volts} for volts in (-999, -999.9, -127, 0, 235, 225)]
    values = session.run(None, {"input": build_inputs(rows, inputs, "codes")})[0].ravel()
    rows[:4] = [row | {"volts": None}] * 4
    assert values == pytest.approx(api.load_model("run").predict(rows), rel=1e-4)
