"""Measures the cloud's mean and Flower's robust strategies against edges that send wrong models.

    python -m benchmarks.security.bad_edges --seeds 1,2,3

The federation comes from examples/strategy: all devices of two of its five edges negate their
gradients. All runs are made in this process.
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path
from tempfile import TemporaryDirectory

import hierfl
from hierfl.experiments.table_formats import format_markdown_table

TOPOLOGY = Path(__file__).parents[2] / "examples" / "strategy" / "topology.yaml"
STRATEGIES = {
    "the mean": "null",
    "`FedMedian`": "FedMedian",
    "`Krum`": "{Krum: {num_malicious_nodes: 2}}",
}
SCENARIOS = {"all honest": ["faults={}"], "2 of 5 are bad": []}


def measure_accuracy(*overrides: str) -> float:
    """Return the test accuracy in % of the example with these `KEY=VALUE` texts."""
    with TemporaryDirectory() as folder:
        topology = hierfl.Topology(TOPOLOGY, sets=overrides)
        run = hierfl.run(topology, out=Path(folder, "run"), progress=False)
        return 100 * float(run.metrics[-1]["accuracy"])


def main() -> None:
    """Print the mean and the standard deviation for each scenario and strategy."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", default="1,2,3", help="at least two, between commas")
    seeds = parser.parse_args().seeds.split(",")
    rows = []
    for scenario, overrides in SCENARIOS.items():
        row = [scenario]
        for strategy in STRATEGIES.values():
            keys = [*overrides, f"cloud.strategy={strategy}"]
            values = [measure_accuracy(*keys, f"seed={seed}") for seed in seeds]
            row.append(f"{statistics.mean(values):.1f} ± {statistics.stdev(values):.1f}")
        rows.append(row)
    print(format_markdown_table(["edges", *STRATEGIES], rows))


if __name__ == "__main__":
    main()
