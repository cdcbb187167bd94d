r"""Few images: a `cnn` from nothing, a linear layer behind an encoder, and a whole ResNet-18.

    python -m benchmarks.accuracy.few_images [--ways cnn encoder whole] [--samples 10 40 200] \
        [--seeds 1 2 3]

Five devices have their own images of Fashion-MNIST, and the cloud 1,000 of the test set. It needs
the extra `pretrained`. The time is CPU time, for the gradient of one device.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

import hierfl
from hierfl.config import make_config
from hierfl.learning.data.datasets import load_builtin_dataset
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.learning.training.node_data import load_all_node_data
from hierfl.learning.training.setup import make_trainer
from hierfl.loader import add_search_folder

DEVICES = [f"pi-{number}" for number in range(1, 6)]

TESTED = 1000

WAYS: dict[str, tuple[str, dict[str, Any], dict[str, Any]]] = {
    "cnn": ("cnn", {}, {"rounds": 20}),
    "encoder": ("linear", {"encoder": "timm/resnet18.a1_in1k"}, {"rounds": 20}),
    "whole": ("resnet:build", {}, {"rounds": 5, "batch_size": 16}),
}
"""The model, and keys of `data` and `algorithm`. The last model comes from examples/models."""


def write_data(root: Path, samples: int, seed: int) -> None:
    """Write random images for each device, and for the cloud."""
    data = load_builtin_dataset("fashion-mnist")
    order = np.random.Generator(np.random.PCG64(seed)).permutation(len(data.train[0]))
    shares = {
        name: [half[order[place :: len(DEVICES)][:samples]] for half in data.train]
        for place, name in enumerate(DEVICES)
    }
    for name, (x, y) in (shares | {"cloud": [half[:TESTED] for half in data.test]}).items():
        (root / name).mkdir()
        np.savez(root / name / "images.npz", x=x, y=y)


def measure(way: str, samples: int, seed: int) -> tuple[float, float, float]:
    """Return the accuracy in %, the milliseconds of a gradient, and the bytes of a ballot."""
    model, data, algorithm = WAYS[way]
    with tempfile.TemporaryDirectory() as folder:
        write_data(Path(folder), samples, seed)
        own = {"root": f"{folder}/{{name}}", "dataset": {"npz": {}}, "partition": {"kind": "own"}}
        config = make_config(
            {
                "seed": seed,
                "model": model,
                "data": own | data,
                "runtime": "memory",
                "algorithm": {"name": "hier-signsgd", "edge_steps": 10, **algorithm},
                "evaluate": {"every": algorithm["rounds"]},
                "edges": [{"name": "edge", "devices": DEVICES}],
            }
        )
        with contextlib.redirect_stdout(io.StringIO()):
            run = hierfl.run(config, out=Path(folder, "run"))
        assert run.summary is not None
        held, facts = load_all_node_data(config)
        trainer = make_trainer(config, DEVICES[0], held[DEVICES[0]], facts)
        generator = np.random.default_rng(seed)
        begin = time.thread_time()
        steps = 0
        while (spent := time.thread_time() - begin) < 0.5:
            trainer.compute_gradient(generator)
            steps += 1
        return 100 * run.summary["accuracy"], 1000 * spent / steps, -(-trainer.model.layout.d // 8)


def main() -> None:
    """Print a row for each way and number of samples."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=[*WAYS])
    parser.add_argument("--samples", nargs="+", type=int, default=[10, 40, 200])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    given = parser.parse_args()
    configure_torch()
    add_search_folder(Path(__file__).parents[2] / "examples" / "models")
    print("| way | images per device | accuracy, % | gradient, ms | ballot, bytes |")
    for way in given.ways:
        for samples in given.samples:
            found = [measure(way, samples, seed) for seed in given.seeds]
            accuracy, ms, size = zip(*found, strict=True)
            spread = f" ± {statistics.stdev(accuracy):.1f}" if accuracy[1:] else ""
            print(
                f"| {way} | {samples} | {statistics.mean(accuracy):.1f}{spread} | "
                f"{statistics.median(ms):.2f} | {size[0]:,} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
