"""With `missing: mean`, a model gets what scikit-learn's scaler and indicator make of all rows."""

import numpy as np
import pytest
import torch
from sklearn.preprocessing import StandardScaler

import hierfl
from hierfl.config.data_section import Csv
from hierfl.datastats.facts import Facts, FeatureMoments, merge_facts
from hierfl.datastats.summed_facts import merge_as_secure_sum
from hierfl.errors import DataError, PayloadError
from hierfl.learning.data.readers.csv_table import read_csv
from hierfl.learning.inference.evaluate_files import evaluate_saved_model
from hierfl.learning.inference.export import export_model
from hierfl.learning.inference.onnx_model import OnnxPredictor
from hierfl.learning.inference.predict_tables import CsvScorer
from tests.support.suite.expected_warnings import NOTHING_HELD_OUT, expect_warnings

NUMBERS = ["age", "dose", "iron"]


def make_tables():
    """Return three clinics' numbers: one lacks some doses, and another all values of iron."""
    rng = np.random.default_rng(0)
    tables = {name: rng.normal([50, 5, 900], [9, 2, 70], (40, 3)).round(2) for name in "abc"}
    tables["b"][::3, 1] = np.nan
    tables["c"][:, 2] = np.nan
    return tables


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clinics")
    for name, values in make_tables().items():
        table = dict(zip(NUMBERS, values.T, strict=True))
        table |= {"ward": ["east", "west", "", "east"] * 10, "y": values[:, 0] / 10}
        if name == "c":
            del table["iron"], table["ward"]
        rows = [table, *zip(*table.values(), strict=True)]
        (folder / name).mkdir()
        (folder / name / "t.csv").write_text("".join(",".join(map(str, r)) + "\n" for r in rows))
    csv = {"target": "y", "missing": "mean", "optional": ["iron", "ward"], "categories": ["ward"]}
    keys = {
        "task": "regression",
        "model": "mlp",
        "data": {
            "root": f"{folder}/{{name}}",
            "dataset": {"csv": csv},
            "partition": {"kind": "own"},
        },
        "algorithm": {"rounds": 1, "edge_steps": 2},
        "edges": [{"name": "town", "devices": [*"abc"]}],
    }
    with expect_warnings(NOTHING_HELD_OUT):
        run = hierfl.run(keys, runtime="memory", out=folder / "run", progress=False)
    return hierfl.load_model(run.folder)


def predict_by_hand(model, values):
    """Return the answers for the numbers [n, 3] of rows without a ward."""
    pooled = np.concatenate([*make_tables().values()])
    scaled = np.nan_to_num(StandardScaler().fit(pooled).transform(values))
    inputs = dict(zip(NUMBERS, scaled.T, strict=True))
    inputs |= {f"{NUMBERS[i]}=<missing>": np.isnan(values[:, i]) for i in (1, 2)}
    inputs |= dict.fromkeys(["ward=east", "ward=west"], np.zeros(len(values)))
    assert {*inputs} == {*model.facts.columns}
    batch = torch.tensor(np.stack([inputs[name] for name in model.facts.columns], 1)).float()
    outputs = model.model()(batch).detach().numpy()[:, 0]
    return (outputs * pooled[:, 0].std() + pooled[:, 0].mean()) / 10


@pytest.mark.parametrize("merge", [merge_facts, merge_as_secure_sum])
def test_moments_are_those_of_the_known_values(merge):
    tables = make_tables()
    parts = {name: Facts(40, inputs=FeatureMoments.of(rows)) for name, rows in tables.items()}
    merged = Facts.from_bytes(merge(parts).to_bytes())
    scaler = StandardScaler().fit(np.concatenate([*tables.values()]))
    np.testing.assert_allclose([merged.mean, merged.deviation], [scaler.mean_, scaler.scale_])


@pytest.mark.parametrize("missing", [(3,), (0, 0)])
def test_impossible_counts_are_refused(missing):
    with pytest.raises(PayloadError):
        Facts.from_bytes(Facts(2, inputs=FeatureMoments(2, (0.0,), (0.0,), missing)).to_bytes())


def test_a_device_without_a_column_borrows_its_scaling():
    own, others = (FeatureMoments.of(make_tables()[name]) for name in "ca")
    completed = own.complete_from(others)
    assert completed.mean == (*own.mean[:2], others.mean[2])
    assert completed.deviation() == pytest.approx([*own.deviation()[:2], others.deviation()[2]])


def test_files_without_some_columns_are_learnt_and_answered(model):
    assert model.facts.examples == 120
    values = make_tables()["c"]
    expected = predict_by_hand(model, values)
    file = model.folder.parent / "c" / "t.csv"
    for follow in (False, True):
        scorer = CsvScorer(model.predictor, model.predictor.csv_settings)
        _, scores = next(scorer.score_files([file], follow))
        np.testing.assert_allclose(scores["prediction"], expected, 1e-5)
    error = np.abs(expected - values[:, 0] / 10).mean()
    assert evaluate_saved_model(model, file, None)["train_mae"] == pytest.approx(error, 1e-4)


def test_a_value_may_be_missing_only_in_new_rows(model, caplog):
    model = hierfl.load_model(model.folder)  # one that has not warned yet
    expected = predict_by_hand(model, np.array([[np.nan, 4, np.nan]]))
    np.testing.assert_allclose(model.predict({"age": None, "dose": 4}), expected, 1e-5)
    assert "values of 'age' are missing" in caplog.text
    with pytest.raises(DataError, match="no column 'age'"):
        model.predict({"dose": 4})


def test_a_series_keeps_its_rows_before_the_first_value(tmp_path):
    (tmp_path / "log.csv").write_text("load,y\nnan,fault\n2,0\n,1\n4,fault\n5,0\n6,1\n")
    data = read_csv(Csv(target="y", missing="previous-or-mean"), tmp_path, "classes")
    # The first row is not a line of units, although it has only texts above numbers.
    np.testing.assert_array_equal(data.train[0].flatten(), [np.nan, 2, 2, 4, 5, 6])


@pytest.mark.slow
def test_onnx_graphs_fill_in_the_mean(model, tmp_path):
    pytest.importorskip("onnxscript")
    onnxruntime = pytest.importorskip("onnxruntime")
    row = {"age": np.nan, "dose": np.nan, "iron": 800}
    expected = predict_by_hand(model, np.array([[*row.values()]]))
    export_model(model, tmp_path / "folder")
    scores = OnnxPredictor(tmp_path / "folder").scores(row)
    np.testing.assert_allclose(scores["prediction"], expected, 1e-5)

    export_model(model, tmp_path / "raw.onnx")
    row["dose=<missing>"] = 1
    inputs = np.float32([[row.get(name, 0) for name in model.facts.columns]])
    (outputs,) = onnxruntime.InferenceSession(tmp_path / "raw.onnx").run(None, {"input": inputs})
    np.testing.assert_allclose(outputs[0], expected, 1e-5)
