"""`evaluate --data` and `predict` answer for the given path, whatever else a loader reads."""

from __future__ import annotations

import pickle
import sys
from pathlib import Path

import numpy as np
import pytest

import hierfl as api
from hierfl.errors import HierflError
from hierfl.learning.inference.evaluate_files import load_samples_from_path
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings

pytestmark = allow_warnings(NO_BETTER_THAN_BASELINE)

MODULE = """
import pickle
from pathlib import Path
import numpy as np, torch

HERE = Path(__file__).parent
KEPT = {}

def pair(x):
    return x.astype("float32"), (x[:, 0] > 0) * 1

def read(file):
    if file.suffix == ".pkl":
        return pair(pickle.loads(file.read_bytes()))
    return pair(np.load(file) if file.suffix == ".npy" else np.loadtxt(file))

def split(root):
    x, y = read(root / "train.txt")
    return (x[10:], y[10:]), (x[:10], y[:10])

def scale(train, test):
    return [((x - train[0].mean(0)) / train[0].std(0), y) for x, y in (train, test)]

class Lazy(torch.utils.data.Dataset):
    def __init__(self, file):
        self.file = file
    def __len__(self):
        return 7
    def __getitem__(self, index):
        return tuple(part[index] for part in read(self.file))

def fetch(file):
    if not file.exists():
        file.write_bytes((HERE / "a" / file.name).read_bytes())
    return read(file)

def build():
    return torch.nn.Linear(2, 2)

def load(root):
    return RESULT
"""
TRAIN = "read(root / 'train.txt')"
ELSEWHERE = "read(HERE / 'held.npy')"


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    random = np.random.default_rng(0)
    test = random.normal(size=(9, 2))  # all folders have a copy of these
    np.save("held.npy", random.normal(size=(7, 2)))
    for folder in map(Path, ("a", "new")):
        folder.mkdir()
        for name, rows in (("train", random.normal(size=(30, 2))), ("test", test)):
            np.savetxt(folder / f"{name}.txt", rows)
            np.save(folder / f"{name}.npy", rows)
            (folder / f"{name}.pkl").write_bytes(pickle.dumps(rows))

    def train(result):
        Path("meadow.py").write_text(MODULE.replace("RESULT", result))
        topology = {
            "model": "meadow:build",
            "data": {"dataset": "meadow:load", "root": "a", "standardize": "none"},
            "algorithm": {"rounds": 1, "edge_steps": 1, "lr": 0.01},
            "edges": [{"name": "east", "devices": 1}],
        }
        api.run(topology, runtime="memory", out="run", progress=False)
        return api.load_model("run")

    yield train
    sys.modules.pop("meadow", None)


@pytest.mark.parametrize(
    ("result", "path"),
    [
        (f"{TRAIN}, {ELSEWHERE}", "new"),
        (f"{TRAIN}, {ELSEWHERE}", "new/train.txt"),
        (f"scale({TRAIN}, {ELSEWHERE})", "new"),
        ("read(root / 'train.npy'), pair(np.random.normal(size=(30, 2)))", "new"),
        (f"{TRAIN}, Lazy(HERE / 'held.npy')", "new"),
        (f"read(root / 'train.pkl'), {ELSEWHERE}", "new/train.pkl"),
    ],
)
def test_test_samples_from_elsewhere_are_refused(train, result, path):
    model = train(result)
    for targets in (True, False):
        with pytest.raises(HierflError, match="from elsewhere"):
            load_samples_from_path(model, Path(path), targets)


@pytest.mark.parametrize(
    ("result", "count"),
    [
        (f"{TRAIN}, read(root / 'test.txt')", 9),
        (f"{TRAIN}, read(root / 'test.pkl')", 9),
        (f"({ELSEWHERE}, read(root / 'train.pkl'), read(root / 'test.pkl'))[1:]", 9),
        (f"{ELSEWHERE}, read(root / 'test.npy')", 9),
        (f"scale({TRAIN}, read(root / 'test.txt'))", 9),
        (f"{TRAIN}, read(root / 'train.pkl')", 30),  # the second of its kind
        (f"{TRAIN}, fetch(root / 'test.pkl')", 9),  # as with `download=True`
        (f"{TRAIN}, {TRAIN}", 30),
        (f"KEPT.get(0) or KEPT.setdefault(0, ({TRAIN}, read(root / 'test.txt')))", 9),
    ],
)
def test_a_loader_that_reads_its_test_samples_from_the_path_answers(train, result, count):
    model = train(result)
    before = {file: file.read_bytes() for file in Path("new").iterdir()}
    with model.use_code():
        assert len(load_samples_from_path(model, Path("new"), targets=False)[0]) == count
    assert before == {file: file.read_bytes() for file in Path("new").iterdir()}


def test_a_divided_folder_is_evaluated_but_not_predicted(train):
    model = train("split(root)")
    assert len(load_samples_from_path(model, Path("new"))[0]) == 10
    with pytest.raises(HierflError, match="divides it"):
        load_samples_from_path(model, Path("new"), targets=False)
