"""Pickles the objects that users get from a release, each with an expression and its value.

For a release: `python tests/released/store_objects.py tests/released/COMMIT/objects.pickle`. The
runs and objects that a release does not have yet are left out, and named. It needs the oldest
Python that hierfl supports, which cannot read all pickles of later ones.
"""

from __future__ import annotations

import pickle
import sys
import tempfile
import tomllib
import wave
from contextlib import chdir
from pathlib import Path

import numpy as np
import torch

import hierfl

ROWS = "{'a': [19.0, 21, 20, 22] * 2, 'b': [0.0, 1] * 4, 'site': ['x', 'y'] * 4}"
SERIES = {"dataset": {"csv": {"target": "a", "features": ["a", "b"]}}, "window": 8}
NUMBERS = {"dataset": {"csv": {"target": "y", "features": ["a", "b"]}}}
RUNS = {  # the keys of the topology, and the inputs of its model
    "table": ({"data": NUMBERS}, "torch.tensor([[20.5, 1]])"),
    "words": ({"data": {"dataset": {"csv": {"target": "y"}}}}, "torch.ones(1, 4)"),
    "errors": (
        {
            "task": "reconstruction",
            "model": {"autoencoder": {"hidden": [2]}},
            "data": {"dataset": {"csv": {"features": ["a", "b"]}}},
        },
        "torch.ones(1, 2)",
    ),
    "series": ({"task": "regression", "data": SERIES}, "torch.ones(1, 8, 2)"),
    "cnn-1d": (
        {"task": "regression", "model": {"cnn-1d": {"channels": 2}}, "data": SERIES},
        "torch.ones(1, 8, 2)",
    ),
    "text": (
        {
            "task": "next-token",
            "model": {"transformer": {"width": 4, "heads": 1, "layers": 1}},
            "data": {"dataset": {"text": {"length": 8}}},
        },
        "torch.arange(7)[None]",
    ),
    "encoder": (
        {"data": {"dataset": "digits", "encoder": "encoder:build"}},
        "torch.arange(64.0).view(1, 1, 8, 8)",
    ),
    "sound": (
        {"data": {"dataset": {"sound": {"seconds": 0.2, "bands": 4, "max_frequency": 430}}}},
        "torch.arange(it.samples).sub(99).clamp(max=0).sin()[None]",
    ),
}


class RelativePathPickler(pickle.Pickler):
    """Leaves the temporary folder out of paths."""

    def reducer_override(self, value: object) -> object:
        if isinstance(value, Path) and value.is_relative_to(Path.cwd()):
            return Path, (str(value.relative_to(Path.cwd())),)
        return NotImplemented


def write_data() -> None:
    rng = np.random.default_rng(0)
    for index in range(20):
        file = Path(f"data/{index % 2}/{index}.wav")
        file.parent.mkdir(parents=True, exist_ok=True)
        with wave.open(str(file), "wb") as clip:
            clip.setparams((1, 2, 8000, 0, "NONE", ""))
            clip.writeframes(rng.integers(-999, 999, 1600, np.int16).tobytes())
    rows = [f"{a + 20},{b},{'xy'[int(b > 0)]},{int(a > 0)}\n" for a, b in rng.normal(size=(99, 2))]
    Path("data/rows.csv").write_text("a,b,site,y\n" + "".join(rows))
    Path("data/words.txt").write_text(" ".join(map(str, range(500))))
    Path("encoder.py").write_text(
        "from torch import nn\n\n"
        "def build():\n"
        "    return nn.Sequential(nn.AvgPool2d(4), nn.Flatten()), lambda x: x.float()"
    )


def list_uses(name: str, inputs: str) -> dict[str, str]:
    """Return an expression with `it` for each expression that makes an object of a run."""
    uses = {"run.model(standardizes=True)": f"it({inputs}).flatten()[:4].tolist()"}
    if name not in ("encoder", "sound"):
        uses["run.model()"] = uses["run.model(standardizes=True)"]
    if name in ("table", "words", "errors", "series"):
        uses["hierfl.load_model(run.folder)"] = f"it.predict({ROWS}).tolist()[-1:]"
    if name == "table":
        uses["run"] = "[it.summary['rounds'], *it.metrics.column('accuracy')]"
        uses["run.config"] = "[it.data.validation, 'validation' in it.to_yaml()]"
        uses["topology"] = "[it.replace('seed=2').config.data.validation]"
        uses["run.facts"] = "[it.from_bytes(it.to_bytes()).classes]"
    return uses


def make_objects() -> dict[str, tuple[object, str, list[object]]]:
    objects = {}
    for name, (keys, inputs) in RUNS.items():
        tree = {"model": "linear", "algorithm": {"rounds": 1, "edge_steps": 2}, **keys}
        tree["data"] = {"root": "data", "validation": 0.3, **tree["data"]}
        try:
            topology = hierfl.Topology(edges=[{"name": "east", "devices": 1}], **tree)
            run = hierfl.run(topology, runtime="memory", out=name, progress=False)
        except hierfl.HierflError as error:
            print(f"left out {name}: {error}")
            continue
        for source, use in list_uses(name, inputs).items():
            try:
                made = eval(source, {"hierfl": hierfl, "run": run, "topology": topology})
            except (AttributeError, TypeError) as error:
                print(f"left out {name}, {source}: {error}")
            else:
                objects[f"{name}: {source}"] = made, use, eval(use, {"torch": torch, "it": made})
    return objects


def require_oldest_python() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    oldest = project["requires-python"].split(",")[0].removeprefix(">=")
    if not sys.version.startswith(f"{oldest}."):
        sys.exit(f"run this with Python {oldest}, which cannot read all pickles of later versions")


if __name__ == "__main__":
    require_oldest_python()
    with open(sys.argv[1], "wb") as out, tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_data()
        RelativePathPickler(out).dump(make_objects())
