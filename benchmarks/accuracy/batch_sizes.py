"""How unequal batch sizes change what is learnt in the same number of steps.

    python -m benchmarks.accuracy.batch_sizes [--rounds 10] [--seeds 1 2 3]

Two edges of four devices train an MLP on Fashion-MNIST, at each algorithm's default rate. Each
cell is the mean test accuracy in percent, with the lowest and the highest of the seeds.
"""

from __future__ import annotations

import argparse
import tempfile
from statistics import mean

from torch import nn

import hierfl

BATCH_SIZES = ((32, 32, 32, 32), (128, 64, 64, 12), (128, 64, 64, 2), (128, 2, 2, 2))
"""The sizes of the four devices of each edge."""

PARTITIONS = {"IID": {"kind": "iid"}, "Dirichlet 0.3": {"kind": "dirichlet", "alpha": 0.3}}

MODELS = {"MLP": "mlp", "MLP with BatchNorm": "benchmarks.accuracy.batch_sizes:make_batch_norm_mlp"}

ROWS = (
    ("hier-signsgd", "IID", "MLP"),
    ("ef-lion", "Dirichlet 0.3", "MLP"),
    ("ef-lion", "Dirichlet 0.3", "MLP with BatchNorm"),
)


def make_batch_norm_mlp() -> nn.Module:
    """Return the built-in MLP with BatchNorm after its hidden layer."""
    hidden = [nn.Linear(784, 128), nn.BatchNorm1d(128), nn.ReLU()]
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(128, 10))


def measure_accuracy(
    row: tuple[str, str, str], sizes: tuple[int, ...], rounds: int, seed: int
) -> float:
    """Run one federation, and return its last test accuracy in percent."""
    algorithm, partition, model = row
    batch_size = {f"*-{index}": size for index, size in enumerate(sizes)}
    topology = {
        "seed": seed,
        "model": MODELS[model],
        "data": {"partition": PARTITIONS[partition]},
        "algorithm": {"name": algorithm, "rounds": rounds, "batch_size": batch_size},
        "evaluate": {"every": rounds},
        "edges": [{"name": name, "devices": len(sizes)} for name in ("east", "west")],
    }
    with tempfile.TemporaryDirectory(prefix="batch-sizes-") as folder:
        run = hierfl.run(topology, runtime="memory", out=folder, progress=False)
        assert run.summary is not None
        return 100 * float(run.summary["accuracy"])


def main() -> None:
    """Print a Markdown table with a row for each setting, and a column for each set of sizes."""
    parser = argparse.ArgumentParser(prog="benchmarks.accuracy.batch_sizes")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    arguments = parser.parse_args()
    print("| |", " | ".join(", ".join(map(str, sizes)) for sizes in BATCH_SIZES), "|")
    print("| --- " * (1 + len(BATCH_SIZES)) + "|")
    for row in ROWS:
        cells = [", ".join(row)]
        for sizes in BATCH_SIZES:
            scores = [
                measure_accuracy(row, sizes, arguments.rounds, seed) for seed in arguments.seeds
            ]
            cells.append(f"{mean(scores):.1f} ({min(scores):.1f} to {max(scores):.1f})")
        print("|", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()
