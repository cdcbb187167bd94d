"""No model runs with the code of another one that has the same names."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

import hierfl
from hierfl import loader
from hierfl.errors import ConfigError
from hierfl.learning.inference.export import export_model
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings

FILES = {
    "study/__init__.py": "",
    "study/net.py": """
from pathlib import Path
from torch import nn
import gain
from study import layers

class Net(nn.Linear):
    def __init__(self):
        super().__init__(2, 1)

    def forward(self, x):
        offset = float(Path(__file__).with_name("offset.json").read_text())
        return super().forward(x) * gain.GAIN * layers.SIGN + offset
""",
    "study/layers.py": "SIGN = 1",
    "study/offset.json": "1",
    "study/plots.py": "WIDTH = 1",
    "gain.py": "GAIN = 1",
    "t.yaml": """
runtime: memory
task: regression
model: study.net:Net
data: {root: data, dataset: {npz: {}}, partition: {kind: iid}, validation: 0.2}
algorithm: {rounds: 1, edge_steps: 2}
edges: [{name: east, devices: 1}]
""",
}
ROWS = np.random.default_rng(0).normal(size=(40, 2)).astype(np.float32)


@pytest.fixture
def answers(tmp_path, monkeypatch):
    """Export a project's model to `first` and `second`, as another process would have done."""
    monkeypatch.chdir(tmp_path)
    search_path = [*sys.path]
    for name, text in FILES.items():
        Path("project", name).parent.mkdir(parents=True, exist_ok=True)
        Path("project", name).write_text(text)
    Path("project/data").mkdir()
    np.savez("project/data/rows.npz", x=ROWS, y=ROWS.sum(1))
    hierfl.run("project/t.yaml", out="run", progress=False)
    run = hierfl.load_model("run")
    export_model(run, Path("first"))
    shutil.copytree("first", "second")
    expected = run.predict(ROWS)
    sys.path[:] = search_path
    loader.remove_search_folder(tmp_path / "project")
    forget_modules()
    yield expected
    forget_modules()


def forget_modules():
    for name in [name for name in sys.modules if name.partition(".")[0] in ("study", "gain")]:
        del sys.modules[name]


def edit(file):
    Path(file).write_text(Path(file).read_text().replace("1", "-1"))


@pytest.mark.some(1)
@pytest.mark.parametrize("file", ["study/layers.py", "gain.py", "study/offset.json"])
@pytest.mark.parametrize("is_used", [False, True])
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_a_second_export_with_other_code_is_refused(answers, file, is_used):
    edit(f"second/{file}")
    first = hierfl.load_model("first")
    if is_used:
        first.predict(ROWS)
    with pytest.raises(ConfigError, match=f"{Path(file).name} is hidden by another module"):
        hierfl.load_model("second")
    assert first.predict(ROWS) == pytest.approx(answers)


@pytest.mark.medium
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_copies_load_together_and_beside_their_project(answers):
    edit("project/study/plots.py")
    for model in [*map(hierfl.load_model, ("run", "first", "second"))]:
        assert model.predict(ROWS) == pytest.approx(answers)


@pytest.mark.medium
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_neither_a_run_nor_a_replaced_folder_gets_the_code_of_an_export(answers):
    hierfl.load_model("first").predict(ROWS)
    edit("project/gain.py")
    with pytest.raises(ConfigError, match="is hidden by another module gain"):
        hierfl.run("project/t.yaml", out="later", progress=False)
    edit("first/gain.py")
    with pytest.raises(ConfigError, match="has changed since it was imported"):
        hierfl.load_model("first")
