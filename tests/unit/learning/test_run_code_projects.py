"""A run keeps its code, and only that, in projects of several ordinary layouts."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

import hierfl as api
from hierfl.errors import ConfigError
from hierfl.learning.inference.given_path import isolate_file
from hierfl.learning.inference.needed_files import select_needed_files
from hierfl.runs import code_folder
from tests.support.samples.marked_projects import write_files
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings

pytestmark = allow_warnings(NO_BETTER_THAN_BASELINE)

NET = """
from torch import nn
ACTIVATION = nn.ReLU

def build():
    return nn.Sequential(nn.Linear(2, 2), ACTIVATION(), nn.Linear(2, 2))
"""
LOADER = """
import numpy as np

def load(node):
    x = np.random.default_rng(0).normal(size=(40, 2)).astype("float32")
    return (x, (x[:, 0] > 0) * 1), (x, (x[:, 0] > 0) * 1)
"""
ROWS = np.random.default_rng(1).normal(size=(5, 2)).astype(np.float32)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    for name in [name for name in sys.modules if name.startswith("orchard")]:
        del sys.modules[name]


def train(out="run", model="orchard:build", **data):
    topology = {
        "model": model,
        "data": {"dataset": "orchard:load", "standardize": "none"} | data,
        "algorithm": {"rounds": 1, "edge_steps": 1, "lr": 0.01},
        "edges": [{"name": "east", "devices": 2}],
    }
    return api.run(topology, runtime="memory", out=out, progress=False)


def check_predictions(saved):
    predicted = saved.predict(ROWS)
    with torch.no_grad():
        assert list(predicted) == saved.model()(torch.from_numpy(ROWS)).argmax(1).tolist()


def test_a_notebook_finds_its_modules_in_the_folder_above(tmp_path, monkeypatch):
    write_files(tmp_path, {"orchard.py": NET + LOADER, "notebooks/notes.txt": ""})
    monkeypatch.chdir("notebooks")
    monkeypatch.setattr(sys, "path", [*sys.path, ".."])
    monkeypatch.delitem(sys.path_importer_cache, "..", raising=False)
    train()
    (tmp_path / "orchard.py").write_text(NET.replace("ReLU", "Tanh") + LOADER)
    assert isinstance(api.load_model("run").model()[1], torch.nn.ReLU)


def test_an_edit_outside_of_functions_needs_a_reload_and_a_comment_does_not():
    Path("orchard.py").write_text(NET + LOADER)
    train("first")
    Path("orchard.py").write_text(f'"""A net."""\n# small\n{NET}{LOADER}\ndef later(): ...')
    train("second")
    Path("orchard.py").write_text(NET.replace("ReLU", "Tanh") + LOADER)
    with pytest.raises(ConfigError, match=r"orchard\.py has changed since it was imported"):
        train("third")
    importlib.reload(sys.modules["orchard"])
    assert isinstance(train("third").model()[1], torch.nn.Tanh)


def test_a_notebooks_model_with_another_default_is_refused(monkeypatch):
    Path("orchard.py").write_text(LOADER)
    notebook = type(sys)("__main__")
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    cell = NET.replace("build()", "build(kind=nn.ReLU)").replace("ACTIVATION()", "kind()")
    exec(cell, vars(notebook))
    run = train(model=notebook.build)
    exec(cell, vars(notebook))
    assert isinstance(run.model()[1], torch.nn.ReLU)
    exec(cell.replace("ReLU", "Tanh"), vars(notebook))
    with pytest.raises(ConfigError, match="__main__:build"):
        run.model()


@pytest.mark.parametrize(
    "cell",
    [
        "import orchard_net.layers\ndef build(): return orchard_net.layers.build()",
        "from orchard_net.layers import build as make\ndef build(): return make()",
        "def build():\n  from orchard_net import layers\n  return layers.build()",
    ],
)
def test_a_scripts_model_is_refused_if_its_helper_module_has_changed(monkeypatch, cell):
    files = {"orchard_net/__init__.py": "", "orchard_net/layers.py": NET, "orchard_plots.py": ""}
    write_files(Path(), files | {"orchard.py": LOADER})
    monkeypatch.syspath_prepend(Path.cwd())
    script = type(sys)("__main__")
    monkeypatch.setitem(sys.modules, "__main__", script)
    exec(f"import orchard_plots\n{cell}", vars(script))
    train(model=script.build)
    Path("orchard_plots.py").write_text("SIZE = 3")
    check_predictions(api.load_model("run"))
    Path("orchard_net/layers.py").write_text(NET.replace("ReLU", "Tanh"))
    with pytest.raises(ConfigError, match=r"(?s)orchard_net/layers\.py.*--present-code"):
        api.load_model("run")


def test_a_module_that_registers_an_operator_loads_beside_its_own_import():
    library = "import torch\nLIBRARY = torch.library.Library('orchard', 'DEF')\n"
    Path("orchard.py").write_text(library + NET + LOADER)
    train()
    check_predictions(api.load_model("run"))


def test_a_changed_module_that_is_imported_by_a_computed_name_is_named():
    chooser = (
        "import importlib\n"
        "def build():\n    return importlib.import_module('orchard_' + 'net').build()\n"
    )
    write_files(Path(), {"orchard.py": chooser + LOADER, "orchard_net.py": NET, "plots.py": ""})
    train()
    Path("plots.py").write_text("SIZE = 3")
    check_predictions(api.load_model("run"))
    Path("orchard_net.py").write_text(NET.replace("ReLU", "Tanh"))
    with pytest.raises(ConfigError, match=r"(?s)orchard_net\.py.*--present-code"):
        api.load_model("run")


@pytest.mark.parametrize(
    ("table", "needed"),
    [("HERE / 'rows.txt'", set()), ("node.root / 'rows.txt'", {"orchard/gain.txt"})],
)
def test_a_root_around_the_package_does_not_make_its_table_a_needed_file(table, needed):
    loader = LOADER.replace(
        'np.random.default_rng(0).normal(size=(40, 2)).astype("float32")',
        f"np.loadtxt({table}, 'float32') * int((HERE / 'gain.txt').read_text())",
    )
    here = "from pathlib import Path\nHERE = Path(__file__).parent\n"
    write_files(Path(), {"orchard/__init__.py": here + NET + loader, "orchard/gain.txt": "2"})
    for file in ("rows.txt", "orchard/rows.txt"):
        np.savetxt(file, np.random.default_rng(0).normal(size=(40, 2)))
    train(root=".")
    files = ["orchard/gain.txt", "orchard/rows.txt"]
    assert select_needed_files(api.load_model("run"), files) == needed


def test_unlisted_files_fill_only_a_limited_room(monkeypatch):
    monkeypatch.setattr(code_folder, "MAX_CODE_BYTES", 25)
    settings = {f"orchard/{name}.toml": "size = 100" for name in "abc"}
    write_files(Path(), {"orchard/__init__.py": NET + LOADER} | settings)
    train()
    copied = {file.name for file in Path("run/code/orchard").iterdir()}
    assert copied == {"__init__.py", "a.toml", "b.toml"}


def test_a_file_of_the_folder_above_gets_a_folder_of_its_own(tmp_path, monkeypatch):
    class Reader:
        """Stands for a task."""

    write_files(tmp_path, {"rows.txt": "1", "work/notes.txt": "", "temporary/other.txt": ""})
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "temporary"))
    monkeypatch.chdir("work")
    task = Reader()
    folder = isolate_file(Path("../rows.txt"), task)
    assert [file.name for file in folder.iterdir()] == ["rows.txt"]
