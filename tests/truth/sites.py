"""Small tables of devices that agree or disagree, for the tests of `adapt`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np

import hierfl

Rows = tuple[np.ndarray, np.ndarray]
"""Inputs [n, f] and targets [n]."""


def draw_rows(seed: int, count: int, weights: Any, task: str = "classification") -> Rows:
    """Return rows whose target is a noisy linear function of the inputs, or its sign."""
    rng = np.random.default_rng(seed)
    inputs = rng.normal(size=(count, len(weights)))
    values = inputs @ weights + 0.3 * rng.normal(size=count)
    return inputs, values if task == "regression" else np.where(values > 0, "high", "low")


def write_rows(folder: Path, rows: Rows) -> Path:
    """Write a table with the target `y` into a new folder, and return that folder."""
    folder.mkdir(parents=True)
    header = [*(f"x{number}" for number in range(rows[0].shape[1])), "y"]
    lines = [header, *([*inputs, target] for inputs, target in zip(*rows, strict=True))]
    (folder / "rows.csv").write_text("".join(",".join(map(str, line)) + "\n" for line in lines))
    return folder


def make_site_topology(
    folder: Path, devices: dict[str, Rows], task: str = "classification"
) -> hierfl.Topology:
    """Write the devices' tables, and return a topology with `adapt` that learns from them."""
    for name, rows in devices.items():
        write_rows(folder / "data" / name, rows)
    return hierfl.Topology(
        task=task,
        model={"mlp": {"hidden": [16]}},
        runtime="memory",
        data={
            "root": str(folder / "data" / "{name}"),
            "dataset": {"csv": {"target": "y"}},
            "partition": {"kind": "own"},
            "validation": 0.2,
        },
        algorithm={"name": "ef-muon", "lr": 0.01, "rounds": 5, "edge_steps": 20},
        adapt={"steps": 100},
        edges=[{"name": "house", "devices": [*devices]}],
    )


def read_description(run: Path, name: str) -> dict[str, Any]:
    """Return the model.json of a device."""
    return json.loads((run / "checkpoints" / f"{name}.model" / "model.json").read_text())
