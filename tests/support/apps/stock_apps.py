"""Runs the Flower apps of the folder `apps`, with or without edges, and compares their results."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes.harness import hierfl

APPS = Path(__file__).with_name("stock")


def run_app(app: Path, folder: Path, *arguments: str, config: str = "") -> Any:
    """Run an app with 5 nodes to its end; return its results."""
    results = folder / "results.json"
    done = hierfl(
        "flower",
        "run",
        str(app),
        "--nodes",
        "5",
        *arguments,
        "--run-config",
        f'results="{results}" {config}',
        cwd=folder,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(results.read_text())


def assert_equal(ours: Any, theirs: Any, rel: float = 1e-4) -> None:
    """Compare nested results, up to the rounding of sums in another order."""
    if isinstance(theirs, dict):
        assert ours.keys() == theirs.keys()
        for key, value in theirs.items():
            assert_equal(ours[key], value, rel)
    elif isinstance(theirs, list):
        assert len(ours) == len(theirs)
        for our_array, their_array in zip(ours, theirs, strict=True):
            assert_equal(our_array, their_array, rel)
    elif isinstance(theirs, str):
        assert ours == theirs
    else:
        assert ours == pytest.approx(theirs, rel=rel, abs=1e-6)


TOPOLOGY = """
name: stock
restart: always
app:
  path: {app}
  run_config: {{results: "{results}", num-server-rounds: {rounds}}}
  edge_rounds: 2
cloud: {{address: "127.0.0.1:0"}}
edges:
  - {{name: east, address: "127.0.0.1:0", devices: 2}}
  - {{name: west, address: "127.0.0.1:0", devices: 2}}
"""


def write_topology(folder: Path, rounds: int) -> Path:
    """Write a topology with the NumPy app."""
    file = folder / "tree.yaml"
    text = TOPOLOGY.format(app=APPS / "numpy", results=folder / "results.json", rounds=rounds)
    file.write_text(text)
    return file


def with_an_edge_tier(app: Path, more: str = "") -> None:
    """Write the two lines into an app's pyproject.toml, and what else belongs to them."""
    file = app / "pyproject.toml"
    lines = file.read_text().splitlines()
    (index,) = [i for i, line in enumerate(lines) if line.startswith("clientapp = ")]
    original = lines[index]
    lines[index] = 'clientapp = "hierfl.deploy.flower.edge_tier:client"'
    file.write_text("\n".join([*lines, "", "[tool.hierfl]", original, more, ""]))
