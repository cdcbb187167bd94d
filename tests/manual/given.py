"""What a page says that its reader has: the files and folders of the mark `given`."""

from __future__ import annotations

import gzip
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
import yaml
from PIL import Image

import hierfl
from tests.manual.pages import ROOT, blocks

DEVICES = ("pi-1", "pi-2")


def give(name: str) -> None:
    """Make a file or a folder in the current one."""
    MAKERS[name](Path(name))


def _draw(place: Path) -> np.random.Generator:
    place.parent.mkdir(parents=True, exist_ok=True)
    return np.random.default_rng([*str(place).encode()])


def _readings(file: Path) -> None:
    """A logger's file: times, three sensors, and the weather."""
    lines = ["time,temperature,humidity,soil,weather"]
    for minute, (heat, damp, soil) in enumerate(_draw(file).normal((20, 60, 12), 3, (60, 3))):
        weather = "sun" if heat > 20 else "rain"
        lines.append(f"2026-05-01 12:{minute:02},{heat:.1f},{damp:.1f},{soil:.1f},{weather}")
    file.write_text("\n".join(lines) + "\n")


def _logs(folder: Path) -> None:
    """A log of JSON Lines, and its rotated and packed predecessor."""
    for file in (folder / "air.jsonl", folder / "air.jsonl.1.gz"):
        rows = [
            {"air": {"heat": heat}, "soil": soil, "weather": "sun" if heat > 20 else "rain"}
            for heat, soil in _draw(file).normal((20, 12), 3, (30, 2)).round(1).tolist()
        ]
        text = "".join(json.dumps(row) + "\n" for row in rows).encode()
        file.write_bytes(gzip.compress(text) if file.suffix == ".gz" else text)


def _history(file: Path) -> None:
    """An export of Home Assistant: all readings of one sensor, then all readings of the next."""
    lines = ["entity_id,state,last_changed"]
    for sensor, values in zip(("heat", "soil"), _draw(file).normal(20, 3, (2, 60)), strict=True):
        for minute, value in enumerate(values):
            lines.append(f"sensor.{sensor},{value:.1f},2026-05-01T12:{minute:02}:07Z")
    file.write_text("\n".join(lines) + "\n")


def _arrays(file: Path) -> None:
    inputs = _draw(file).normal(size=(50, 6))
    np.savez(file, x=inputs, y=np.arange(50) % 3)


def _pictures(folder: Path) -> None:
    for file in (folder / name / f"{i}.png" for name in ("cat", "dog") for i in range(10)):
        Image.fromarray(_draw(file).integers(0, 256, (30, 32, 3), np.uint8)).save(file)


def _text(file: Path) -> None:
    file.write_text(" ".join(_draw(file).choice(["It", "was", "a", "dark", "night."], 400)))


def _series(file: Path) -> None:
    np.save(file, _draw(file).normal(size=100).cumsum())


def _meter(file: Path) -> None:
    torch.save(torch.from_numpy(_draw(file).random((100, 25), np.float32)), file)


def _writers(folder: Path) -> None:
    """As in FEMNIST, each writer has only some of 62 classes."""
    for file in (folder / f"f{number:04}.npz" for number in range(4)):
        draw = _draw(file)
        np.savez(file, x=draw.random((40, 784), np.float32), y=draw.integers(0, 50, 40))


def _each(make: Callable[[Path], None], inside: str) -> Callable[[Path], None]:
    """Return the maker of a folder with one for each device."""

    def maker(folder: Path) -> None:
        for device in DEVICES:
            make(folder / device / inside)

    return maker


def _topology(file: Path) -> None:
    """The first topology of the manual."""
    file.write_text(next(b.text for b in blocks((ROOT / "docs/index.md").read_text()) if b.file))


def _board_topology(file: Path) -> None:
    """The topology of micro.md, whose second block replaces some keys of the first."""
    page = blocks((ROOT / "docs/boards/micro.md").read_text())
    first, second = (yaml.safe_load(block.text) for block in page if block.file == file.name)
    file.write_text(yaml.safe_dump(first | second))


def _run(folder: Path, **keys: object) -> None:
    # Two steps can cancel, and the run then warns of a bias that has not changed.
    short = {"model": "mlp", "algorithm": {"rounds": 1, "edge_steps": 3}}
    keys = {"data": {"dataset": "digits"}, **short, **keys}
    hierfl.run(keys, runtime="memory", out=folder, progress=False)


def _weather(folder: Path) -> None:
    """The first run of data.md."""
    give("sensors")
    csv = {"target": "weather", "features": ["temperature", "humidity", "soil"]}
    data = {"root": "sensors/{name}", "dataset": {"csv": csv}, "partition": {"kind": "own"}}
    _run(folder, data=data, edges=[{"name": "house", "devices": [*DEVICES]}])


def _app(folder: Path) -> None:
    shutil.copytree(ROOT / "examples/flower-app", folder)


MAKERS: dict[str, Callable[[Path], None]] = {
    "sensors": _each(_readings, "may.csv"),
    "new.csv": _readings,
    "logs": _each(_logs, ""),
    "history": _each(_history, "history.csv"),
    "arrays": _each(_arrays, "1.npz"),
    "pictures": _each(_pictures, ""),
    "books": _each(_text, "night.txt"),
    "series": _each(_series, "series.npy"),
    "meters": _each(_meter, "meter.pt"),
    "writers": _writers,
    "tree.yaml": _topology,
    "garden.yaml": _board_topology,
    "runs/first": _run,
    "runs/second": _run,
    "runs/weather": _weather,
    "my-app": _app,
    "examples": lambda folder: folder.symlink_to(ROOT / "examples"),
}
