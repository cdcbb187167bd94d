"""The model folders of nodes and of `hierfl adapt` have the files of an export, and no tables."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

import hierfl as api
from hierfl.config import load_config
from hierfl.runs import unneeded_files
from hierfl.runs.model_folder import replace_model_folder
from tests.support.samples.marked_projects import write_files
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings

pytestmark = allow_warnings(NO_BETTER_THAN_BASELINE)

CODE = """
from pathlib import Path
import numpy as np, torch

HERE = Path(__file__).parent

def build():
    return torch.nn.Linear(2, int((HERE / "width.txt").read_text()))

def load(node):
    x = np.loadtxt(node.root / "rows.txt", "float32") * int((HERE / "gain.txt").read_text())
    if (own := HERE / "tables" / f"{node.name}.txt").exists():
        x = np.concatenate([x, np.loadtxt(own, "float32")])
    return list(zip(x, (x[:, 0] > 0) * 1))
"""
NEEDED = {"__init__.py", "width.txt", "gain.txt"}


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(unneeded_files, "_unneeded", {})
    files = {"grove/__init__.py": CODE, "grove/width.txt": "2", "grove/gain.txt": "3"}
    write_files(tmp_path, files | {"grove/notes.yaml": "size: 1"})
    random = np.random.default_rng(0)
    tables = ("tables/ash.txt", "tables/elm.txt", "data/ash/rows.txt", "data/elm/rows.txt")
    for file in (Path("new/rows.txt"), *(Path("grove", table) for table in tables)):
        file.parent.mkdir(parents=True, exist_ok=True)
        np.savetxt(file, random.normal(size=(60, 2)))

    def train(**keys):
        data = {"dataset": "grove:load", "root": "grove/data/{name}", "validation": 0.2}
        topology = {
            "model": "grove:build",
            "data": data | {"partition": {"kind": "own"}, "standardize": "none"},
            "algorithm": {"rounds": 1, "edge_steps": 1, "lr": 0.01},
            "edges": [{"name": "east", "devices": ["ash", "elm"]}],
        }
        api.run(topology | keys, runtime="memory", out="run", progress=False)

    yield train
    sys.modules.pop("grove", None)


def list_files(folder):
    return {entry.name for entry in Path(folder, "grove").rglob("*")}


def copy_model(folder):
    with replace_model_folder(Path(folder), load_config(Path("run/config.yaml"))) as new:
        for name in ("model.json", "model.safetensors"):
            shutil.copyfile(Path("run", name), new / name)


@pytest.mark.slow
def test_the_folders_of_devices_and_of_adapt_work_without_the_project(train, hierfl):
    train(adapt={"steps": 2})
    adapt = ("--data=new", "--set=adapt.steps=2")
    assert hierfl("adapt", "run", *adapt, "--out=shed").code == 0
    kept = next(Path("run").rglob("elm.model"))
    for folder in (kept, Path("shed")):
        for model in (folder, *folder.glob("common.model")):
            assert list_files(model) == NEEDED
            assert "ash" not in (model / "model.json").read_text().replace("hash", "")
    shutil.copytree(kept, "carried.model")
    shutil.move("run", "first")
    train(start_from="shed")
    shutil.rmtree("grove")
    sys.modules.pop("grove", None)
    assert hierfl("adapt", "carried.model", *adapt, "--out=barn").code == 0
    for folder in ("carried.model", "shed", "barn"):
        assert list_files(folder) == NEEDED
        assert len(hierfl("predict", folder, "new/rows.txt").out.splitlines()) == 1 + 60
        assert "accuracy" in hierfl("evaluate", folder, "--data=new").out


@pytest.mark.slow
def test_a_device_with_only_its_own_data_keeps_what_its_loader_needs(train):
    train()
    shutil.rmtree("grove/data/ash")
    copy_model("elm.model")
    assert list_files("elm.model") == NEEDED


@pytest.mark.medium
def test_adapt_keeps_the_listed_files_and_no_others(train, hierfl):
    train(include_files=["grove/*.yaml", "width.txt", "gain.txt"])
    assert hierfl("adapt", "run", "--data=new", "--set=adapt.steps=2", "--out=shed").code == 0
    assert list_files("shed") == {*NEEDED, "notes.yaml"}


@pytest.mark.parametrize("folder", ["east.model", "elm.model", "shed"])
def test_without_a_trial_a_folder_lacks_what_may_be_data(train, monkeypatch, caplog, folder):
    train()
    with monkeypatch.context() as patch:
        patch.setattr(unneeded_files, "find_spec", lambda name: None)
        copy_model(folder)
    assert list_files(folder) == {"__init__.py", "notes.yaml"}
    assert "include_files" in caplog.text
    monkeypatch.setattr(unneeded_files, "run_in_subprocess", lambda *arguments: ["grove/gain.txt"])
    copy_model("later.model")  # a failure may pass, as a lack of memory does
    assert "width.txt" in list_files("later.model")


def test_settings_and_a_readme_cost_no_trial(train, monkeypatch):
    train()
    shutil.rmtree("grove/tables")
    Path("grove/width.txt").rename("grove/README.md")
    Path("grove/gain.txt").rename("grove/py.typed")
    monkeypatch.setattr(unneeded_files, "run_in_subprocess", None)
    copy_model("elm.model")
    assert list_files("elm.model") == {"__init__.py", "notes.yaml", "README.md", "py.typed"}


LAZY_CODE = """
from pathlib import Path
import numpy as np, torch

HERE = Path(__file__).parent

def build():  # its answers depend on a file that it does not open
    head = torch.nn.Tanh() if (HERE / "width.txt").exists() else torch.nn.Identity()
    return torch.nn.Sequential(torch.nn.Linear(2, 2), head)

class Rows(torch.utils.data.Dataset):  # like a folder of images, it opens its files late
    def __init__(self, root):
        self.root, self.gain = root, int((HERE / "gain.txt").read_text())
    def __len__(self):
        return 20
    def __getitem__(self, index):
        x = np.loadtxt(self.root / "rows.txt", "float32")[index] * self.gain
        return x, int(x[0] > 0)

def load(root):
    return Rows(root)
"""


@pytest.mark.slow
def test_a_trial_finds_the_files_of_a_lazy_loader_and_those_that_are_not_opened(train, caplog):
    Path("grove/__init__.py").write_text(LAZY_CODE)
    train()
    copy_model("elm.model")
    assert list_files("elm.model") == NEEDED
    assert "could not be tried" not in caplog.text
