"""Measures the majority vote and `aggregation: trust` against colluding devices.

    python -m benchmarks.security.collusion --seeds 1,2

An MLP on `digits`, 2 edges with 5 devices each, 8 rounds of 15 steps with batch size 32. All runs
are made in this process.
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import hierfl
from hierfl.experiments.table_formats import format_markdown_table

EDGES = ("a", "b")
COLLUDERS = (0, 1, 2)
ALGORITHMS: dict[str, dict[str, Any]] = {
    "`hier-signsgd`": {"name": "hier-signsgd"},
    "`ef-lion`, `clip`": {"name": "ef-lion", "options": {"aggregation": "clip"}},
    "`ef-lion`, `trust`": {"name": "ef-lion", "options": {"aggregation": "trust"}},
}
PARTITIONS = {
    "iid": {"kind": "iid"},
    "dir": {"kind": "dirichlet", "alpha": 0.3, "within": "edge"},
}


def measure_accuracy(algorithm: str, split: str, colluders: int, seed: int) -> float:
    """Return the test accuracy in % of a run with `colluders` dishonest devices at each edge."""
    topology = {
        "seed": seed,
        "model": "mlp",
        "data": {"dataset": "digits", "partition": PARTITIONS[split]},
        "evaluate": {"every": 8},
        "algorithm": {**ALGORITHMS[algorithm], "rounds": 8, "batch_size": 32},
        "faults": {"colluding": [f"{edge}-{i}" for edge in EDGES for i in range(colluders)]},
        "edges": [{"name": edge, "devices": 5} for edge in EDGES],
    }
    with TemporaryDirectory() as folder:
        run = hierfl.run(topology, runtime="memory", out=Path(folder, "run"), progress=False)
        assert run.summary is not None, "the run has finished"
        return 100 * float(run.summary["accuracy"])


def main() -> None:
    """Make all runs, and print the table of their means and standard deviations."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", default="1,2", help="at least two, between commas")
    seeds = [int(seed) for seed in parser.parse_args().seeds.split(",")]
    rows = []
    for split in PARTITIONS:
        for algorithm in ALGORITHMS:
            row = [algorithm, f"*{split}*"]
            for colluders in COLLUDERS:
                values = [measure_accuracy(algorithm, split, colluders, seed) for seed in seeds]
                row.append(f"{statistics.mean(values):.1f} ± {statistics.stdev(values):.1f}")
            print(*row, sep="  ", flush=True)
            rows.append(row)
    header = ["", "data", *(f"{count} of 5 collude" for count in COLLUDERS)]
    print(f"\n{format_markdown_table(header, rows)}")


if __name__ == "__main__":
    main()
