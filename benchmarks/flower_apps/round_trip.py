"""Compares the round trips of `hierfl flower run` and of Flower's deprecated `start_server`.

A server sends a model to all nodes, which return it unchanged. Both run by turns. Printed are the
median of all rounds but each first, the time that a tenth of them stays below, which other work on
the machine changes least, and the ratios of both.

    python -m benchmarks.flower_apps.round_trip --nodes 10 --parameters 10_000_000
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from statistics import median, quantiles

from benchmarks.flower_apps.peers import PARAMETERS, hierfl, milliseconds, start_server


def main() -> None:
    """Print a line for each turn, then one for all."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--parameters", type=int, default=PARAMETERS)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--turns", type=int, default=3)
    chosen = parser.parse_args()
    found: dict[str, list[float]] = {"hierfl": [], "start_server": []}
    for _ in range(chosen.turns):
        for measure in (hierfl, start_server):
            with tempfile.TemporaryDirectory(prefix="round-trip-") as folder:
                ends = measure(Path(folder), chosen.nodes, chosen.parameters, chosen.rounds)
            found[measure.__name__] += milliseconds(ends)
            show(measure.__name__, *middle_and_tenth(milliseconds(ends)))
    ours, theirs = map(middle_and_tenth, found.values())
    show("ratio", *(own / other for own, other in zip(ours, theirs, strict=True)))


def middle_and_tenth(times: list[float]) -> tuple[float, float]:
    """Return the median and the first decile."""
    return median(times), quantiles(times, n=10)[0]


def show(name: str, middle: float, tenth: float) -> None:
    """Print a line."""
    print(f"{name:12} median {middle:9.2f}   tenth {tenth:9.2f}", flush=True)


if __name__ == "__main__":
    main()
