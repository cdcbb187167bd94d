"""`hierfl evaluate` and `hierfl export`: the model of a run, on data and in files of others."""

from __future__ import annotations

import csv
import json
import shutil
from contextlib import chdir
from pathlib import Path

import numpy as np
import pytest
import torch

from hierfl.api.run import load_run
from hierfl.errors import ConfigError, DataError
from hierfl.learning.data.datasets import load_builtin_dataset
from hierfl.learning.inference.evaluate_files import evaluate_saved_model
from hierfl.learning.inference.export import export_model
from hierfl.learning.inference.saved_model import load_model
from hierfl.learning.training.node_data import load_node_data
from hierfl.learning.training.setup import build_flat_model
from hierfl.learning.training.warm_start import WarmStart
from tests.unit.conftest import Run

DIGITS = """
runtime: memory
data: {dataset: digits}
model: mlp
algorithm: {edge_steps: 5, rounds: 2}
edges: [{name: east, devices: 2}]
"""
SENSORS = """
runtime: memory
task: reconstruction
model: {autoencoder: {hidden: [16, 2]}}
data:
  dataset: {csv: {features: [light, heat, soil]}}
  root: data/{name}
  partition: {kind: own}
algorithm: {name: hier-sgd, lr: 0.1, edge_steps: 20, rounds: 20, batch_size: 16}
edges: [{name: house, devices: [pi-1, pi-2]}]
"""
ENERGY = """
runtime: memory
task: regression
model: linear
data:
  dataset: {csv: {target: used}}
  root: data/{name}
  partition: {kind: own}
algorithm: {name: hier-sgd, lr: 0.1, edge_steps: 20, rounds: 10, batch_size: 16}
edges: [{name: house, devices: [pi-1, pi-2]}]
"""


def write_csv(path: Path, names: str, rows: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    np.savetxt(path, rows, delimiter=",", header=names, comments="", fmt="%.5f")


def scores(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


@pytest.mark.medium
def test_a_run_is_evaluated_as_it_was(hierfl: Run) -> None:
    Path("t.yaml").write_text(DIGITS)
    assert hierfl("run", "t.yaml", "--out", "run").code == 0
    summary = json.loads(Path("run/summary.json").read_text())
    code, out, err = hierfl("evaluate", "run", "--out", "scores.csv")
    assert (code, err) == (0, "using the last model of run, after round 2\n")
    said = dict(line.split() for line in out.splitlines()[:2])
    assert float(said["accuracy"]) == pytest.approx(summary["accuracy"], rel=1e-5)
    assert float(said["loss"]) == pytest.approx(summary["loss"], rel=1e-5)
    rows = scores(Path("scores.csv"))
    assert [int(row["row"]) for row in rows] == list(range(1, 360))
    assert {int(row["class"]) for row in rows} <= set(range(10))
    assert all(0.1 <= float(row["probability"]) <= 1 for row in rows)


def test_a_folder_without_a_model_is_named_as_by_other_commands(hierfl: Run) -> None:
    Path("t.yaml").write_text(DIGITS)
    Path("runs/-x").mkdir(parents=True)
    (Path("runs/-x/config.yaml")).write_text(DIGITS)
    for command in (("evaluate", "runs"), ("export", "runs", "-o", "x"), ("predict", "runs", "-")):
        refused = hierfl(*command)
        assert (refused.code, refused.err) == (2, hierfl("report", "runs").err)
    for command in (("evaluate", "./-x"), ("predict", "./-x", "-")):
        with chdir("runs"):
            refused = hierfl(*command)
        assert "-x has no model yet: its run is not finished" in refused.err
        assert "hierfl status ./-x" in refused.err


@pytest.mark.medium
def test_new_rows_are_scored_and_unusual_ones_stand_out(hierfl: Run) -> None:
    rng = np.random.default_rng(0)
    Path("t.yaml").write_text(SENSORS)
    common = rng.normal(size=(240, 1))
    rows = 20 + 5 * common + 0.1 * rng.normal(size=(240, 3))
    for name, half in zip(("pi-1", "pi-2"), np.split(rows, 2), strict=True):
        write_csv(Path(f"data/{name}/1.csv"), "light,heat,soil", half)
    result = hierfl("run", "t.yaml", "--out", "run")
    assert result.code == 0, result.err
    assert not {"loss", "mse"} & json.loads(Path("run/summary.json").read_text()).keys()
    new = rows[:50].copy()
    new[7] = [10, 30, 10]
    table = np.column_stack([new[:, [1, 2, 0]], new[:, 0]])
    write_csv(Path("new.csv"), "heat,soil,light,more", table)
    code, out, err = hierfl("evaluate", "run", "--data", "new.csv", "--out", "scores.csv")
    assert code == 0 and out.splitlines()[0].startswith(("mse ", "loss ")), err
    found = [float(row["mse"]) for row in scores(Path("scores.csv"))]
    assert len(found) == 50 and int(np.argmax(found)) == 7
    assert hierfl("evaluate", "run").code == 1  # the cloud has no data, and says so
    code, _, err = hierfl("evaluate", "run", "--data", "absent.csv")
    assert code == 2 and "absent.csv does not exist" in err


@pytest.mark.medium
def test_values_are_predicted_in_their_own_unit_with_and_without_targets(hierfl: Run) -> None:
    rng = np.random.default_rng(0)
    Path("t.yaml").write_text(ENERGY)
    inputs = rng.normal(15, 4, (200, 2))
    used = 300 - 8 * inputs[:, 0] + 2 * inputs[:, 1]
    for name, half in zip(
        ("pi-1", "pi-2"), np.split(np.column_stack([inputs, used]), 2), strict=True
    ):
        write_csv(Path(f"data/{name}/1.csv"), "heat,wind,used", half)
    result = hierfl("run", "t.yaml", "--out", "run")
    assert result.code == 0, result.err
    write_csv(Path("new/1.csv"), "heat,wind", inputs[:20])
    code, out, _ = hierfl("evaluate", "run", "--data", "new", "--out", "scores.csv")
    assert (code, out) == (0, "scores: scores.csv\n")
    said = np.array([float(row["prediction"]) for row in scores(Path("scores.csv"))])
    assert np.abs(said - used[:20]).max() < 5
    run = load_run("run")
    scaled = (inputs[:20] - run.facts.mean) / run.facts.deviation
    outputs = run.model()(torch.from_numpy(scaled).float()).detach().numpy()[:, 0]
    targets = run.facts.targets
    assert np.allclose(outputs * targets.deviation() + targets.mean, said, rtol=1e-3)
    code, out, _ = hierfl("evaluate", "run", "--data", "data/pi-1/1.csv")
    metric_values = dict(line.split() for line in out.splitlines())
    assert float(metric_values["train_r2"]) > 0.99 and float(metric_values["train_mae"]) < 2


@pytest.mark.medium
def test_new_samples_are_prepared_and_checked_as_those_of_the_run(hierfl: Run) -> None:
    inputs = np.arange(24, dtype=np.float32).reshape(12, 1, 1, 2)
    inputs += 100 * (np.arange(12) % 2).reshape(12, 1, 1, 1)
    for name in ("data/pi-1/1.npz", "data/pi-2/1.npz", "new/[1].npz"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        np.savez(name, x=inputs, y=np.arange(12) % 2)
    halved = ENERGY.replace("csv: {target: used}", "npz: {}").replace(
        "  root:", "  transforms: [{Normalize: {mean: [-1000], std: [-1]}}]\n  root:"
    )
    Path("t.yaml").write_text(halved.replace("task: regression\n", ""))
    result = hierfl("run", "t.yaml", "--out", "run")
    assert result.code == 0, result.err
    code, out, err = hierfl("evaluate", "run", "--data", "new/[1].npz")
    assert code == 0 and "accuracy 1\n" in out, err
    np.savez("new/2.npz", x=inputs, y=np.arange(12))
    code, _, err = hierfl("evaluate", "run", "--data", "new/2.npz")
    assert code == 1 and "there is the class 10, for which the model has no output" in err
    assert hierfl("predict", "run", "new/2.npz").code == 0  # the target is ignored
    np.savez("new/4.npz", x=inputs)
    code, out, err = hierfl("predict", "run", "new/4.npz")
    assert (code, len(out.splitlines())) == (0, 13), err
    np.savez("new/3.npz", x=inputs[..., :1], y=np.arange(12) % 2)
    code, _, err = hierfl("evaluate", "run", "--data", "new/3.npz")
    assert code == 1 and "inputs have shape (1, 1, 2) at the run and (1, 1, 1) at new/3.npz" in err


def test_the_model_of_a_run_is_exported(hierfl: Run, tmp_path: Path) -> None:
    Path("t.yaml").write_text(DIGITS)
    assert hierfl("run", "t.yaml", "--out", "run").code == 0
    module = load_model("run").model()
    storages = [tensor.untyped_storage() for tensor in module.state_dict().values()]
    assert [s.nbytes() for s in storages] == [t.nbytes for t in module.state_dict().values()]
    run, (images, labels) = load_run("run"), load_builtin_dataset("digits").test
    scaled = (images - run.facts.mean.item()) / run.facts.deviation.item()
    right = (module(scaled).argmax(1) == labels).double().mean()
    assert run.summary is not None and right == pytest.approx(run.summary["accuracy"])
    assert hierfl("export", "run", "--out", "model.pt").code == 0
    state = torch.load("model.pt", weights_only=True)
    assert all(torch.equal(tensor, state[name]) for name, tensor in module.state_dict().items())
    code, _, err = hierfl("export", "run", "--out", "model.pt")
    assert code == 2 and "exists already" in err
    assert hierfl("export", "run", "--out", "model.h5").code == 2
    assert hierfl("export", "run", "--out", "Modell v1.2").code == 0
    assert json.loads(Path("Modell v1.2/model.json").read_bytes())["input_kind"] == "pixels"
    assert hierfl("run", "t.yaml", "--set", "start_from=model.pt", "--out", "next").code == 0


def test_onnx_outputs_equal_the_module_outputs(hierfl: Run) -> None:
    onnx = pytest.importorskip("onnx")
    pytest.importorskip("onnxscript")
    from onnx.reference import ReferenceEvaluator

    Path("t.yaml").write_text(DIGITS)
    assert hierfl("run", "t.yaml", "--out", "run").code == 0
    result = hierfl("export", "run", "--out", "model.onnx")
    assert result.code == 0, result.err
    inputs = load_builtin_dataset("digits").test[0][:5]
    said, *_ = ReferenceEvaluator(onnx.load("model.onnx")).run(None, {"input": inputs.numpy()})
    expected = load_model("run").model()((inputs - 4.884) / 6.017).detach().numpy()
    assert np.allclose(said, expected, atol=1e-4)


EARLIER = Path(__file__).parents[2] / "golden" / "f33766a" / "finished"
"""A run from before there was a facts.json."""


def test_a_model_standardizes_its_inputs_itself_if_asked(hierfl: Run) -> None:
    Path("t.yaml").write_text(DIGITS)
    assert hierfl("run", "t.yaml", "--set", "algorithm.rounds=1", "--out", "run").code == 0
    said = hierfl("export", "run", "--out", "model.pt").out
    assert "its inputs are (x - mean) / std, of bytes from 0 to 255: mean 4.884; std 6.017" in said
    wrong = hierfl("export", "run", "--out", "other.pt", "--standardize")
    assert wrong.code == 2 and "applies only to an .onnx file" in wrong.err
    saved, digits = load_model("run"), load_builtin_dataset("digits").test[0][:5]
    with torch.no_grad():
        expected = saved.model()((digits - 4.884) / 6.017).numpy()
        ours = saved.model(standardizes=True)(digits).numpy()
    np.testing.assert_allclose(ours, expected, atol=1e-5)
    for units in (digits / 16, torch.cat([digits[:1] * 0, digits]) / 16, (digits > 8).float()):
        with pytest.raises(DataError, match="from 0 to 1, but the model has learnt from bytes"):
            saved.predict(units)
    assert (saved.predict(digits.float()) == saved.predict(digits)).all()
    onnx = pytest.importorskip("onnx")
    pytest.importorskip("onnxscript")
    from onnx.reference import ReferenceEvaluator

    assert hierfl("export", "run", "--out", "itself.onnx", "--standardize").code == 0
    graph = ReferenceEvaluator(onnx.load("itself.onnx"))
    np.testing.assert_allclose(graph.run(None, {"input": digits.numpy()})[0], expected, atol=1e-4)


def test_a_run_without_facts_gets_them_from_its_shared_data(tmp_path: Path) -> None:
    shutil.copytree(EARLIER, tmp_path / "run")
    assert load_model(tmp_path / "run").facts.shape == (1, 8, 8)
    assert not (tmp_path / "run/facts.json").exists()


def test_a_model_folder_has_no_data(hierfl: Run) -> None:
    rng = np.random.default_rng(0)
    Path("t.yaml").write_text(ENERGY)
    for name in ("pi-1", "pi-2"):
        write_csv(Path("data", name, "rows.csv"), "heat,used", rng.normal(size=(40, 2)))
    assert hierfl("run", "t.yaml", "--set", "algorithm.rounds=1", "--out", "run").code == 0
    assert hierfl("export", "run", "--out", "model").code == 0
    Path("other.csv").write_text("a,b\n1,2\n")
    refused = hierfl("evaluate", "model")
    assert refused.code == 1 and "a model folder has none\n  Use --data" in refused.err


def test_own_code_reads_the_data_or_says_that_it_cannot(hierfl: Run) -> None:
    Path("own_rows.py").write_text("""
import torch
from hierfl.learning.data.types import Data
from hierfl.learning.training.tasks import Regression

ROWS = torch.arange(40.0).reshape(20, 2)

def load():
    return ((ROWS, ROWS[:, :1]),) * 2

class Rows(Regression):
    def load(self, node):
        rows = torch.load(node.root / "rows.pt") if (node.root / "rows.pt").exists() else ROWS
        return Data(*((rows, rows[:, :1]),) * 2)
""")
    Path("other").mkdir()
    torch.save(torch.ones(5, 2), "other/rows.pt")
    keys = ("model=linear", "algorithm.rounds=1", "runtime=memory", "data.root=.")
    sets = [word for key in keys for word in ("--set", key)]
    own = ("--set", "task=own_rows:Rows")
    assert hierfl("run", *sets, *own, "--out", "task").code == 0
    code, out, err = hierfl("evaluate", "task", "--data", "other")
    assert code == 0 and out != hierfl("evaluate", "task").out, err
    named = ("--set", "task=regression", "--set", "data.dataset=own_rows:load")
    assert hierfl("run", *sets, *named, "--out", "function").code == 0
    for command in (("evaluate", "function", "--data", "other"), ("predict", "function", "other")):
        refused = hierfl(*command)
        assert refused.code == 2
        assert "own_rows:load cannot read other: it has no parameter root" in refused.err


@pytest.mark.medium
def test_of_runs_that_follow_each_other_the_last_model_is_taken(hierfl: Run) -> None:
    Path("t.yaml").write_text(DIGITS)
    for number, rounds in ((9, 1), (10, 2)):
        sets = ("--set", f"algorithm.rounds={rounds}")
        assert hierfl("run", "t.yaml", *sets, "--out", f"garden/{number}").code == 0
    Path("garden/11").mkdir()  # it has just begun
    Path("garden/11/config.yaml").write_text(DIGITS)
    assert load_model("garden").folder == Path("garden/10")


def test_a_run_that_has_lost_its_model(hierfl: Run) -> None:
    Path("t.yaml").write_text(DIGITS)
    assert hierfl("run", "t.yaml", "--set", "algorithm.rounds=1", "--out", "run").code == 0
    Path("run/model.safetensors").unlink()
    code, _, err = hierfl("evaluate", "run")
    assert code == 2 and "run has no model.safetensors" in err


@pytest.mark.medium
def test_words_are_read_as_the_run_did(hierfl: Run) -> None:
    rows = {"pi-1": "Rome,50,1\nOslo,70,2\n" * 8, "pi-2": "Bern,20,3\nRome,55,1\n" * 8}
    for name, text in rows.items():
        Path(f"data/{name}").mkdir(parents=True)
        Path(f"data/{name}/1.csv").write_text("town,area,used\n" + text)
    Path("t.yaml").write_text(ENERGY)
    result = hierfl("run", "t.yaml", "--out", "run")
    assert result.code == 0, result.err
    Path("new.csv").write_text("area;Town\n50,5;Oslo\n50,5;Bern\n50,5;Paris\n")
    code, _, err = hierfl("evaluate", "run", "--data", "new.csv", "--out", "scores.csv")
    assert code == 0, err
    found = [row["prediction"] for row in scores(Path("scores.csv"))]
    assert len({*found}) == 3  # a new town is none of those that the model knows


SHORT = ["--set=algorithm={name: hier-signsgd, rounds: 1, edge_steps: 2}", "--out", "run"]


@pytest.mark.slow
def test_an_export_with_epsilon_does_not_depend_on_the_rows(hierfl: Run) -> None:
    pytest.importorskip("dp_accounting")
    rows = np.random.default_rng(0).normal(size=(2, 300, 3))
    for number in (1, 2):
        write_csv(Path(f"data/pi-{number}/log.csv"), "light,heat,soil", rows[number - 1])
    Path("t.yaml").write_text(
        f"{SENSORS}evaluate: {{false_alarms: 0.05}}\n"
        "privacy: {epsilon: 4, ranges: {light: [-4, 4], heat: [-4, 4], soil: [-4, 4]}}"
    )
    code, out, err = hierfl("run", "t.yaml", *SHORT)
    assert code == 0 and "epsilon protects one row" in out, err
    assert hierfl("export", "run", "--out", "first").code == 0
    write_csv(Path("data/pi-1/log.csv"), "light,heat,soil", rows[0] + 3)
    assert hierfl("export", "run", "--out", "second").code == 0
    for file in Path("first").iterdir():
        assert file.read_bytes() == Path("second", file.name).read_bytes()
    assert "privacy_spent" in Path("first/model.json").read_text()
    assert "alarm" not in load_model("first").scores(rows[0])

    assert "epsilon does not cover" in hierfl("export", "run", "--name", "pi-1", "-o", "own").out
    assert "privacy_spent" not in Path("own/model.json").read_text()
    assert "alarm" in load_model("own").scores(rows[0])


@pytest.mark.medium
def test_a_devices_model_has_the_loss_of_its_run(hierfl: Run) -> None:
    rows = np.random.default_rng(0).normal(size=(2, 100, 2))
    for number in (1, 2):
        write_csv(Path(f"data/pi-{number}/log.csv"), "heat,used", rows[number - 1])
    Path("t.yaml").write_text(ENERGY + "loss: {error: absolute}\nadapt: {steps: 2}")
    assert hierfl("run", "t.yaml", "--set=data.validation=0.2", *SHORT).code == 0
    held_out = load_node_data(load_run("run").config, "pi-1").test.get_batch(slice(None))
    inputs, targets = (part.numpy() for part in held_out)
    for name in (None, "pi-1"):  # of the device's file, only the rows that were not learnt count
        model = load_model("run", name=name)
        error = np.abs(model.predict(inputs).ravel() - targets.ravel()).mean()
        loss = evaluate_saved_model(model, Path("data/pi-1"), None)["loss"]
        assert loss == pytest.approx(error / rows[..., 1].std(), rel=0.02)


@pytest.mark.slow
def test_the_exports_of_a_model_that_guards_a_class_can_be_loaded(tmp_path: Path) -> None:
    saved = load_model(
        Path(__file__).parents[2] / "released/1aacf4de/07-stored-models/models/adapted"
    )
    plain = build_flat_model(saved.config, saved.task, saved.facts)
    inputs = torch.randn(50, *saved.facts.shape, generator=torch.Generator().manual_seed(0))
    with pytest.raises(ConfigError, match=r"a second network(.|\n)*common\.model"):
        export_model(saved, tmp_path / "model.pt")
    export_model(load_model(saved.folder / "common.model"), tmp_path / "model.pt")
    plain.module.load_state_dict(torch.load(tmp_path / "model.pt"), strict=True)
    assert torch.equal(plain.module.eval()(inputs), saved.model().common(inputs))
    export_model(saved, tmp_path / "folder")
    assert torch.equal(load_model(tmp_path / "folder").model()(inputs), saved.model()(inputs))
    WarmStart(saved.config, saved.task, build_flat_model).load_into(plain, tmp_path / "folder")
