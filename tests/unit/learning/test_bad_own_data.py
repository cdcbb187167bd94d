"""What one device cannot learn from, or not with the others: said before a run, of which device."""

from __future__ import annotations

import bz2
import itertools
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
import pytest

from hierfl.config import Config
from hierfl.config.read import make_config
from hierfl.config.sections import Evaluate, Privacy
from hierfl.errors import HierflError
from hierfl.learning.training.dry_run import perform_dry_run
from hierfl.learning.training.node_data import load_all_node_data

NUMBER = itertools.count()
GOOD = "x,z,y\n" + "".join(f"{i},{-i},{i % 2}\n" for i in range(12))
X = np.random.Generator(np.random.PCG64(0)).normal(size=(12, 3)).astype(np.float32)
Y = np.arange(12) % 2


def config_of(folder: Path, dataset: object, **keys: object) -> Config:
    data = {"root": f"{folder}/{{name}}", "partition": {"kind": "own"}, "dataset": dataset}
    edges = [{"name": "e", "devices": ["a", "b"]}]
    return make_config({"model": "linear", "data": data, "edges": edges, **keys})


def said(config: Config) -> tuple[str, int]:
    with pytest.raises(HierflError) as caught:
        perform_dry_run(config)
    return f"{caught.value.message} ({caught.value.hint})", caught.value.exit_code


def put(folder: Path, text: str | bytes | Mapping[str, np.ndarray], name: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    if isinstance(text, Mapping):
        arrays: Any = text
        np.savez(folder / name, **arrays)
    else:
        (folder / name).write_bytes(text if isinstance(text, bytes) else text.encode())


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "b/rows.csv: the file is empty"),
        ("x,y,z\n", "b, csv: there are no samples"),
        ("x,y\n1,0\n", "the column 'z' is missing at b"),
        ("x,z\n1,0\n", "b/rows.csv: there is no column 'y'"),
        (
            GOOD + "1,5,3,0\n" * 2,
            "rows.csv, line 14: it has 4 cells, but there are 3 columns (Replace",
        ),
        (GOOD + "1,0\n" * 2, "rows.csv, line 14: it has 2 cells, but there are 3 columns"),
        (GOOD + "1,2,\n", "line 14: the cell in column y is empty, not a class"),
        (GOOD + "1,2,0.5\n", "line 14: the cell in column y is 0.5, not a class"),
        (GOOD + "1,2,nan\n", "line 14: the cell in column y is nan, not a class"),
        (GOOD + "1,inf,0\n", "line 14, column z: inf is not finite"),
        (GOOD + ",2,0\n", "line 14, column x: '' is not a number"),
        (GOOD.replace("cat", "cät").encode("latin-1") + b"\xe8,1,0\n", "it is not UTF-8 text"),
        (GOOD + '"1,5",3,0\n0.5,3,0\n', "'1,5' is not a number (Other numbers of this file have"),
        (GOOD + "12:30,3,0\n", "'12:30' is not a number (Remove such rows, or select the columns"),
        (GOOD + '"a, b",3,0\n', "'a, b' is not a number (Remove such rows"),
        (GOOD + "1_000,3,0\n", "line 14, column x: '1_000' is not a number"),
        (
            bz2.compress(GOOD.encode()),
            "b/rows.csv: it is compressed, or a spreadsheet (Unpack",
        ),
        ("y\n1\n0\n", "b/rows.csv: it has no other column than the target"),
        ("x,z,y\n1,2,cat\n1,3,dog\n", "classes have names like 'cat' at b and '0' at a"),
    ],
)
def test_a_csv_file_of_one_device(text: str | bytes, words: str, tmp_path: Path) -> None:
    put(tmp_path / "a", GOOD, "rows.csv")
    put(tmp_path / "b", text, "rows.csv")
    assert words in said(config_of(tmp_path, {"csv": {"target": "y"}}))[0]


ROWS = "hum,temp,state\n" + "".join(f"{i},{-i},{'läuft' if i % 2 else 'aus'}\n" for i in range(12))
DECOMPOSED = normalize("NFD", ROWS)


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "saved",
    [
        ROWS.encode("utf-16"),
        ROWS.encode("utf-8-sig"),
        DECOMPOSED.encode(),
        ROWS.replace("\n", "\r\n\r\n").encode(),
        ROWS.replace("\n", ",\n").encode(),
        # The header, which is line 0, has no name for the column of numbers.
        "".join(f"{i or ''},{line}\n" for i, line in enumerate(ROWS.splitlines())).encode(),
    ],
    ids=["UTF-16", "with a mark", "as on macOS", "empty lines", "an empty column", "row numbers"],
)
def test_a_table_is_the_same_however_it_is_saved(saved: bytes, tmp_path: Path) -> None:
    put(tmp_path / "a", ROWS, "rows.csv")
    put(tmp_path / "b", saved, "rows.csv")
    put(tmp_path / "b", b"\0\5\x16\7", "._rows.csv")
    held, facts = load_all_node_data(config_of(tmp_path, {"csv": {"target": "state"}}))
    assert facts.labels == ("aus", "läuft") and facts.columns == ("hum", "temp")
    batches = [held[name].require_train_samples().get_batch(slice(None)) for name in "ab"]
    for first_part, second_part in zip(*batches, strict=True):
        assert first_part.equal(second_part)


def test_samples_of_one_class_are_refused(tmp_path: Path) -> None:
    for name in "ab":
        put(tmp_path / name, ROWS.replace("läuft", "aus"), "rows.csv")
    said_ = said(config_of(tmp_path, {"csv": {"target": "state"}}))[0]
    assert "all samples have the class 'aus'" in said_


def test_the_advice_for_files_in_subfolders_works(tmp_path):
    for device in "ab":
        put(tmp_path / device / "may", GOOD, "rows.csv")
    assert "use the pattern '*/*.csv'" in said(config_of(tmp_path, {"csv": {"target": "y"}}))[0]
    perform_dry_run(config_of(tmp_path, {"csv": {"target": "y", "files": "*/*.csv"}}))


def test_paths_that_are_not_files(tmp_path: Path) -> None:
    put(tmp_path / "a", GOOD, "rows.csv")
    (tmp_path / "b/rows.csv").mkdir(parents=True)
    config = config_of(tmp_path, {"csv": {"target": "y"}})
    assert "b: no file matches *.csv (It has rows.csv/.)" in said(config)[0]
    (tmp_path / "b/more.csv").symlink_to("nowhere")
    assert "b/more.csv: it is a link to a file that does not exist" in said(config)[0]


@pytest.mark.parametrize("method", ["iterdir", "open"])
def test_paths_without_read_permission(
    method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root may read everything, so the refusal is a simulated one."""

    def refuse(path: Path, *_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied", str(path))

    for name in "ab":
        put(tmp_path / name, GOOD, "rows.csv" if method == "open" else "rows.txt")
    config = config_of(tmp_path, {"csv": {"target": "y"}})
    monkeypatch.setattr(Path, method, refuse)
    assert f"Permission denied: '{tmp_path}/a" in said(config)[0]


def test_yes_and_no_are_standardized_as_numbers(tmp_path: Path) -> None:
    for name in "ab":
        put(tmp_path / name, {"x": X > 0, "y": Y}, "rows.npz")
    config = config_of(tmp_path, {"npz": {}})
    assert perform_dry_run(config).model
    data = config.data.model_copy(update={"standardize": "none"})
    assert (
        "data.standardize: federation makes them floats"
        in said(config.model_copy(update={"data": data}))[0]
    )


@pytest.mark.parametrize(("line", "what"), [("{i},5,7\n", "targets"), ("3,5,{i}\n", "inputs")])
def test_samples_that_are_all_the_same(line: str, what: str, tmp_path: Path) -> None:
    for name in "ab":
        put(tmp_path / name, "x,z,y\n" + "".join(line.format(i=i) for i in range(9)), "rows.csv")
    config = config_of(tmp_path, {"csv": {"target": "y"}}, task="regression")
    assert f"the {what} of all samples are equal" in said(config)[0]


def test_a_header_may_take_several_lines(tmp_path: Path) -> None:
    for name in "ab":
        put(tmp_path / name, '\n"x\nof it",y\n1,0\n2,1\n', "rows.csv")
    assert perform_dry_run(config_of(tmp_path, {"csv": {"target": "y"}})).model.layout.d == 4


@pytest.mark.parametrize(
    ("arrays", "words"),
    [
        ({"x": X}, "b/rows.npz: there is no array 'y'"),
        ({"x": X.astype(object), "y": Y}, "the array 'x' has the dtype object"),
        ({"x": X[:, :2], "y": Y}, "inputs have shape (2,) at b and (3,) at a"),
        ({"x": X.astype(int), "y": Y}, "inputs are of type int64 at b and float32 at a"),
        ({"x": X.astype(np.longdouble), "y": Y}, "not numbers of up to 64 bits"),
        ({"x": X.astype(complex), "y": Y}, "the array 'x' has the dtype complex128"),
        ({"x": X, "y": Y[:5]}, "its arrays must have equally many rows"),
        ({"x": np.where(X > 1.3, np.inf, X), "y": Y}, "of {}/b/rows.npz, at ("),
        ({"x": X, "y": Y - 1}, "there is -1 at row 0 of {}/b/rows.npz"),
        ({"x": X, "y": Y + 0.5}, "there is 0.5 at row 0 of {}/b/rows.npz"),
        ({"x": X[:, :0], "y": Y}, "inputs are empty"),
    ],
)
def test_an_npz_file_of_one_device(
    arrays: Mapping[str, np.ndarray], words: str, tmp_path: Path
) -> None:
    put(tmp_path / "a", {"x": X, "y": Y}, "rows.npz")
    put(tmp_path / "b", arrays, "rows.npz")
    assert words.format(tmp_path) in said(config_of(tmp_path, {"npz": {}}))[0]


@pytest.mark.parametrize("model", ["linear", "cnn"])
def test_bytes_that_are_not_standardized(model: str, tmp_path: Path) -> None:
    arrays: dict[str, np.ndarray] = {"x": np.zeros((4, 1, 8, 8), np.uint8), "y": np.arange(4)}
    for name in ("a", "b"):
        put(tmp_path / name, arrays, "rows.npz")
    config = config_of(tmp_path, {"npz": {}}, model=model)
    data = config.data.model_copy(update={"standardize": "none"})
    message, code = said(config.model_copy(update={"data": data}))
    assert "data.standardize: federation makes them floats" in message
    assert code == 2


def test_two_files_whose_rows_differ(tmp_path: Path) -> None:
    put(tmp_path / "a", {"x": X, "y": Y}, "1.npz")
    put(tmp_path / "a", {"x": X[:, :2], "y": Y}, "2.npz")
    assert "2.npz: their rows are different" in said(config_of(tmp_path, {"npz": {}}))[0]


@pytest.mark.parametrize(
    ("shape", "words"),
    [
        ((12, 2), "int64 [n] for n samples, not one-hot"),
        ((12, 2, 2), "task: segmentation"),
    ],
)
def test_targets_of_another_shape_are_a_matter_of_the_task(
    shape: tuple[int, ...], words: str, tmp_path: Path
) -> None:
    for name in "ab":
        put(tmp_path / name, {"x": X, "y": np.zeros(shape, int)}, "rows.npz")
    message, code = said(config_of(tmp_path, {"npz": {}}))
    assert words in message
    assert code == 2


HEAD = """
import sys
import torch
import hierfl
from torch import nn
from torch.utils.data import Dataset

X, Y = torch.randn(12, 3), torch.arange(12) % 2


class D(Dataset):
    def __len__(self):
        return 12

    def __getitem__(self, index):
        return X[index], int(Y[index])


class B(hierfl.Task):
    def load(self, node):
        return hierfl.Data((X, Y.float()))

    def build(self, facts):
        return nn.Linear(3, 1)

    def loss(self, model, batch):
        return (model(batch[0])[:, 0] - batch[1]).square().mean()

    def metrics(self, model, batch):
        return {"examples": len(batch[0]), "error": 1.0}

"""
ITEM = "class E(D):\n    def __getitem__(self, index):\n        {}\n"


def module(folder: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> str:
    name = f"bad_own_{next(NUMBER)}"
    (folder / f"{name}.py").write_text(HEAD + text)
    monkeypatch.chdir(folder)
    return name


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("def load(): return None", "must return hierfl.Data or (train, test), not NoneType"),
        ("def load(): sys.exit(0)", "SystemExit: 0"),
        ("def load(): return hierfl.Data(['a', 'b'])", "a sample has a str, 'a', not a number"),
        ("def load(): return hierfl.Data((X, Y[:7]))", "must be as many"),
        ("def load(): return hierfl.Data(X, Y)", "use Data((inputs, targets))"),
        ("def load(): return X.numpy(), Y.numpy()", "use Data((inputs, targets))"),
        ("def load(): return hierfl.Data({'ids': [[1], [2, 3]]})", "Pad or cut sequences"),
        ("def load(): return hierfl.Data((X.to_sparse(), Y))", "is torch.sparse_coo"),
        ("def load(): return hierfl.Data((X.to('meta'), Y))", "has no values (meta)"),
        ("def load(): return hierfl.Data((X, Y), labels=['a', 'a'])", "labels has 'a' twice"),
        (
            "def load(): return hierfl.Data((X, Y), labels=[1, 2])",
            "must be a list of strings",
        ),
        ("def load(): return hierfl.Data((X, Y), columns=['a'])", "1 column names, but 3"),
        (ITEM.format("return X[index], 1 // (7 - index)"), "sample 7 of E failed:\n"),
        (ITEM.format("sys.exit(index == 7)"), "SystemExit"),
        (ITEM.format("return X[index], 'cat'"), "a sample has a str, 'cat'"),
        (ITEM.format("return {'a': X[index], 'b': 1}"), "a sample is a dict with 'a', 'b'"),
        (
            ITEM.format("return X[index], torch.zeros(1 + index % 2)"),
            "different shapes: (1,), (2,) (In __getitem__, pad or cut sequences to one length.)",
        ),
        (ITEM.format("return X[index] / (index != 7), index % 2"), "the input of sample 7, at ("),
        ("class E(D):\n    def __len__(self): return -1\n", "__len__() should return >= 0"),
        ("class E(D):\n    def __len__(self): return 12.0\n", "E: 'float' object cannot be"),
        ("class E(D):\n    def __len__(self): return 0\n", "there are no samples"),
        ("class E(D):\n    def __len__(self): return 1 // 0\n", "E.__len__ failed:\n"),
    ],
)
def test_data_of_ones_own_code(
    text: str, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "class E" in text:
        text += "def load(): return hierfl.Data(E())\n"
    name = module(tmp_path, monkeypatch, text)
    assert words in said(config_of(tmp_path, f"{name}:load"))[0]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("def loss(self, m, b): return None", "one number for the batch, not a NoneType"),
        ("def loss(self, m, b): sys.exit(3)", "SystemExit: 3\n  File "),
        ("def metrics(self, m, b): return None", "metrics must return {name: sum}, not None"),
        ("def metrics(self, m, b): return {'examples': 0}", "metrics returned 0 as 'examples'"),
        ("def metrics(self, m, b): return {'examples': 1, 'a': 'x'}", "'a' is not a number: 'x'"),
        ("metrics = hierfl.Task.metrics", "defines no metrics"),
        ("def compute(self, sums): return None", "compute must return {name: number}, not None"),
        ("def compute(self, sums): return {'a': None}", "compute must return {name: number}"),
        ("def build(self, facts): sys.exit('no')", "SystemExit: no"),
        ("def build(self, facts): return nn.Linear(3, 1).requires_grad_(False)", "no trainable"),
        (
            "def build(self, facts):\n        m = nn.Linear(3, 1)\n        "
            "nn.init.constant_(m.bias, float('nan'))\n        return m",
            "bias has initial values",
        ),
    ],
)
def test_a_task_of_ones_own(
    text: str, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = module(tmp_path, monkeypatch, f"class T(B):\n    {text}\n")
    config = config_of(tmp_path, "digits", task=f"{name}:T")
    data = config.data.model_copy(update={"validation": 0.25})
    message, code = said(config.model_copy(update={"data": data}))
    assert words in message
    assert code == 2


def test_a_module_that_ends_the_program_when_it_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = module(tmp_path, monkeypatch, "sys.exit(4)\n")
    assert "SystemExit: 4" in said(config_of(tmp_path, f"{name}:load"))[0]


def test_a_backward_pass_that_fails_is_found_before_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = """
class F(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        raise ValueError("no way back")


class T(B):
    def loss(self, model, batch):
        return F.apply(super().loss(model, batch))
"""
    name = module(tmp_path, monkeypatch, text)
    message, code = said(config_of(tmp_path, "digits", task=f"{name}:T"))
    assert "a batch of 12 samples fails: no way back" in message
    assert code == 2


def test_the_smallest_batch_is_the_one_that_is_tried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = "def build(): return nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))\n"
    name = module(tmp_path, monkeypatch, net)
    put(tmp_path / "a", {"x": X, "y": Y}, "rows.npz")
    put(tmp_path / "b", {"x": X[:1], "y": Y[:1]}, "rows.npz")
    message, _ = said(config_of(tmp_path, {"npz": {}}, model=f"{name}:build"))
    assert "b: a batch of 1 sample is too small for this model's BatchNorm" in message


def test_a_target_is_no_feature(tmp_path: Path) -> None:
    with pytest.raises(HierflError, match="y is a target and a feature"):
        config_of(tmp_path, {"csv": {"target": "y", "features": ["x", "y"]}})


def test_comparing_models_needs_evaluation_data(tmp_path: Path) -> None:
    for name in "ab":
        put(tmp_path / name, GOOD, "rows.csv")
    config = config_of(tmp_path, {"csv": {"target": "y"}}, evaluate={"patience": 3})
    message, code = said(config)
    assert "there are no data for their evaluation (Set data.validation" in message
    assert code == 2
    put(tmp_path / "cloud", GOOD + "1,2\n" * 2, "rows.csv")
    assert "cloud, csv: " in said(config)[0]
    put(tmp_path / "cloud", GOOD, "rows.csv")
    assert perform_dry_run(config).metrics_bytes == 0


def test_metrics_are_those_of_a_device_that_holds_out_samples(tmp_path: Path) -> None:
    put(tmp_path / "a", "x,z,y\n0,0,0\n1,-1,1\n2,-2,0\n", "rows.csv")  # three rows, too few
    put(tmp_path / "b", GOOD, "rows.csv")
    config = config_of(tmp_path, {"csv": {"target": "y"}})
    config = config.model_copy(update={"data": config.data.model_copy(update={"validation": 0.1})})
    assert perform_dry_run(config).metrics_bytes > 0
    compared = config.model_copy(update={"evaluate": Evaluate(metric="r2")})
    assert "the task has no metric 'r2'" in said(compared)[0]


@pytest.mark.some(4)
@pytest.mark.parametrize("hidden", [[0], -3, ["a"], [2.5], [True]])
@pytest.mark.parametrize("name", ["mlp", "autoencoder"])
def test_sizes_of_layers(name: str, hidden: object, tmp_path: Path) -> None:
    for device in "ab":
        put(tmp_path / device, GOOD, "rows.csv")
    config = config_of(tmp_path, {"csv": {"target": "y"}}, model={name: {"hidden": hidden}})
    assert "hidden should be a list of sizes from 1 up" in said(config)[0]


def test_a_built_in_set_may_be_each_devices_own() -> None:
    data = {"dataset": "digits", "partition": {"kind": "own"}}
    edges = [{"name": "e", "devices": 2}]
    assert perform_dry_run(make_config({"model": "linear", "data": data, "edges": edges})).model


def test_without_a_budget_for_metrics_no_device_can_compare_models(tmp_path: Path) -> None:
    for name in "ab":
        put(tmp_path / name, GOOD, "rows.csv")
    config = config_of(tmp_path, {"csv": {"target": "y"}}, evaluate={"keep_best": True})
    data = config.data.model_copy(update={"validation": 0.25, "standardize": "none"})
    privacy = Privacy(epsilon=4, delta=0.001, noise_multiplier=5)
    words = "models must be compared, but this run has no metric"
    assert words in said(config.model_copy(update={"data": data, "privacy": privacy}))[0]


PARTS = """import torch
from torch.utils.data import TensorDataset

import hierfl


class Two(hierfl.Classification):
    def load(self, node):
        return hierfl.Data(TensorDataset(torch.rand(8, 2), torch.rand(8, 3), torch.arange(8) % 2))
"""


def test_the_target_of_a_sample_with_three_parts_is_not_guessed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "three_parts.py").write_text(PARTS)
    monkeypatch.syspath_prepend(tmp_path)
    text, _ = said(config_of(tmp_path, "digits", task="three_parts:Two"))
    assert "a sample has 3 parts" in text and "((first, second), target)" in text
