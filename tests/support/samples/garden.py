"""The topology and the readings of a small federation with `repeat`."""

from __future__ import annotations

import csv
from pathlib import Path

import numpy as np

TOPOLOGY = """
name: garden
repeat: {every: 1s}
task: reconstruction
model: {autoencoder: {hidden: [4, 1]}}
data: {root: "data/{name}", dataset: {csv: {}}, partition: {kind: own}, validation: 0.2}
algorithm: {edge_steps: 2, rounds: 1}
security: {insecure: true}
"""


def write(folder: Path, rows: int, device: str = "", *columns: str) -> None:
    table = np.random.default_rng(rows).normal(size=(rows, 2))
    for name in [device] if device else ["pi-1", "pi-2"]:
        (folder / "data" / name).mkdir(parents=True, exist_ok=True)
        with (folder / "data" / name / "1.csv").open("w", newline="") as file:
            csv.writer(file).writerows([columns or ["soil", "heat"], *table.tolist()])
