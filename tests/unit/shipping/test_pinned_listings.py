"""The files of four usual layouts, as release 0.8.0 listed them."""

import pytest

from hierfl.config import load_config
from hierfl.runs.code_record import hash_user_sources
from hierfl.shipping.project_files import list_project_files
from tests.support.samples.marked_projects import MarkedProject

PACKAGE = ("marked/__init__.py marked/words.txt", "marked/data/a/rows.csv", "marked/__init__.py")
LISTINGS = {
    "flat": ("marked.py words.txt", "", "marked.py"),
    "package": PACKAGE,
    "src": PACKAGE,
    "app": ("lab/parts.py lab/pyproject.toml lab/words.txt", "", "parts.py pyproject.toml"),
}
"""By layout: what all nodes get, what the device a also gets, and what code.json has."""


@pytest.mark.parametrize("layout", LISTINGS)
def test_a_layout_keeps_its_files(layout, tmp_path, monkeypatch) -> None:
    project = MarkedProject(tmp_path / "lab", layout)
    monkeypatch.chdir(tmp_path / "lab")
    monkeypatch.syspath_prepend(tmp_path / "lab/src")
    monkeypatch.setattr("hierfl.loader._SEARCH_FOLDERS", [])
    config = load_config(project.topology)
    common, own, hashed = map(str.split, LISTINGS[layout])
    code = list_project_files(config, [project.topology])
    assert code.list_paths() == code.list_paths(["cloud", "east"]) == common
    assert code.list_paths(["a"]) == common + own
    assert [*hash_user_sources(config)] == hashed
