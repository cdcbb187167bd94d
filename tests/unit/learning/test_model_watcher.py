"""`hierfl predict --follow` while later runs replace its model."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hierfl.learning.inference import predict_tables
from hierfl.learning.inference.model_watcher import ModelWatcher
from hierfl.learning.inference.scores_file import open_scores_file
from hierfl.runs.model_choice import ModelChoice

TOPOLOGY = """
runtime: memory
task: regression
data:
  dataset: {csv: {target: load, features: [heat, mode], categories: [mode]}}
  root: data
  partition: {kind: own}
model: mlp
algorithm: {edge_steps: 2, rounds: 1}
edges: [{name: house, devices: [pi]}]
"""


def make_rows(modes, count):
    return [f"{i % 7}.5,{modes[i % len(modes)]},{i % 5}.5\n" for i in range(count)]


def train(hierfl, name, modes, window):
    Path("data").mkdir(exist_ok=True)
    Path("data/log.csv").write_text("heat,mode,load\n" + "".join(make_rows(modes, 90)))
    Path("t.yaml").write_text(TOPOLOGY)
    for command in (
        f"run t.yaml --set data.window={window} --out run-{name}",
        f"export run-{name} --out {name}",
    ):
        result = hierfl(*command.split())
        assert result.code == 0, result


def read_predictions(file):
    return np.genfromtxt(file, delimiter=",", skip_header=1)


@pytest.mark.medium
@pytest.mark.parametrize("window", ["null", 3])
def test_each_row_is_answered_once_by_the_newest_usable_model(hierfl, monkeypatch, window):
    train(hierfl, "old", ["off", "on"], window)
    train(hierfl, "new", ["eco", "off", "on"], window)  # the categories get other numbers
    train(hierfl, "other", ["off", "on"], 5)
    shutil.copytree("new", "damaged")
    for file in Path("damaged").iterdir():
        if file.suffix != ".json":
            file.write_bytes(b"")
    shutil.copytree("old", "model")
    rows = make_rows(["on", "eco", "off"], 20)
    log = Path("log.csv")
    log.write_text("heat,mode,load\n" + "".join(rows[:4]))
    nights = [(4, None), (8, "damaged"), (12, "new"), (16, "other")]

    def pass_night(_):
        if not nights:
            raise KeyboardInterrupt
        start, model = nights.pop(0)
        shutil.rmtree("model", ignore_errors=True)
        if model:
            shutil.copytree(model, "model")
        with log.open("a") as stream:
            stream.writelines(rows[start : start + 4])

    monkeypatch.setattr(predict_tables, "time", SimpleNamespace(sleep=pass_night))
    assert hierfl("predict", "model", "log.csv", "--follow", "--out", "followed.csv").code == 130
    for model in ("old", "new"):
        assert hierfl("predict", model, "log.csv", "--out", f"{model}.csv").code == 0
    old, new = read_predictions("old.csv"), read_predictions("new.csv")
    assert not np.allclose(old[12:], new[12:], rtol=1e-3)
    np.testing.assert_allclose(read_predictions("followed.csv"), [*old[:12], *new[12:]], rtol=1e-4)


def test_a_model_that_changes_while_it_is_loaded_is_not_used(tmp_path):
    choice = ModelChoice(tmp_path, is_run=False)
    file = tmp_path / choice.file

    def load(_):
        if (text := file.read_text()) == "second":
            file.write_text("the third")
        return text

    file.write_text("first")
    watcher = ModelWatcher(lambda: choice, load, lambda *_: None)
    file.write_text("second")
    assert [watcher.load_newest(), watcher.load_newest()] == ["first", "the third"]


def test_other_outputs_get_a_new_header(tmp_path):
    with open_scores_file(tmp_path / "out.csv") as write:
        for names in ("a", "a", "ab"):
            write(dict.fromkeys(names, np.array([7])), "log")
    assert (tmp_path / "out.csv").read_text().split() == ["row,a", "1,7", "2,7", "row,a,b", "3,7,7"]
