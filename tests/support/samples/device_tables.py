"""Tables of three devices with different classes, and the settings of a run on them."""

from __future__ import annotations

from pathlib import Path

import numpy as np

LABELS = {"east-0": ("off", "on"), "east-1": ("on",), "west-0": ("broken", "off")}
ROWS = {"east-0": 40, "east-1": 90, "west-0": 25}


def write(folder: Path, name: str, columns: str = "x,y,z") -> None:
    """Write a device's table."""
    draw = np.random.default_rng(len(name) + ROWS[name])
    lines = [f"{columns},state"]
    for i in range(ROWS[name]):
        label = LABELS[name][i % len(LABELS[name])]
        values = draw.normal(len(label), (1, 4, 9))
        lines.append(",".join([*(f"{value:.5f}" for value in values), label]))
    (folder / name).mkdir(parents=True)
    (folder / name / "rows.csv").write_text("\n".join(lines) + "\n")


def sets(folder: Path) -> list[str]:
    return [
        "data.dataset={csv: {target: state}}",
        f"data.root={folder}/{{name}}",
        "data.partition.kind=own",
        "model=mlp",
        "restart=always",
        "algorithm.edge_steps=4",
        "algorithm.rounds=4",
        "algorithm.batch_size=8",
        "edges.0.devices=2",
        "edges.1.devices=1",
    ]


def arguments(chosen: list[str]) -> list[str]:
    return [part for text in chosen for part in ("--set", text)]
