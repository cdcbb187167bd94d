"""Writes run folders with known contents, without training."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from pathlib import Path

from hierfl.config import Config, load_config


def write_run(
    folder: Path, accuracies: Sequence[float | None], *sets: str, joules: float | None = None
) -> Path:
    """Write a run of two devices. With seed s, a round takes s seconds and s MB per device."""
    config = load_config(None, ["edges=[{name: a, devices: 2}]", *sets])
    rows = []
    for number, accuracy in enumerate(accuracies, 1):
        sent = number * config.seed * 10**6
        row = {"round": number, "steps": 5 * number, "wall_s": float(number * config.seed)}
        row["bytes"] = {"device_up": sent, "device_down": sent, "edge_up": 7, "edge_down": 7}
        if accuracy is not None:
            row |= {"accuracy": accuracy, "loss": 1 - accuracy}
        if joules:
            row["node_costs"] = {"joules": joules * number, "metered": 2, "estimate": True}
        rows.append(row)
    folder.mkdir(parents=True)
    (folder / "config.yaml").write_text(config.to_yaml())
    (folder / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    summary = rows[-1] | {"model": "mlp", "parameters": 8, "edges": 1, "devices": 2}
    summary["rounds"] = len(rows)
    (folder / "summary.json").write_text(json.dumps(summary))
    return folder


def a_run(
    folder: Path, name: str, *, done: bool, age: float = 0.0, config: Config | None = None
) -> None:
    (folder / name).mkdir()
    (folder / name / "config.yaml").write_text((config or load_config(None, [])).to_yaml())
    os.utime(folder / name / "config.yaml", times=(0, time.time() - age))
    for file in ("summary.json", "model.safetensors") if done else ():
        (folder / name / file).write_text("{}")
