from __future__ import annotations

from pathlib import Path

import pytest

TREE = """
model: mlp
data: {dataset: "tests.support.samples.tiny:load"}
algorithm: {edge_steps: 3, rounds: 2}
edges: [{name: east, devices: 2}, {name: west, devices: 1}]
"""


@pytest.fixture(autouse=True)
def _runs_import_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A small federation, in the current folder."""
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "tree.yaml"
    file.write_text(TREE)
    return file
