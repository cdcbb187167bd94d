"""Measures how the time and the memory of a step of `ef-muon` grow with the model and the cluster.

    python -m benchmarks.speed.muon_step

`ef-lion` takes the same steps in turn. Times are medians of CPU time, with random gradients. An
edge's step includes all its work on the ballots. Its memory is the peak of NumPy's arrays.
"""

from __future__ import annotations

import time
import tracemalloc
from statistics import median

import numpy as np

from benchmarks.speed.vote import SHAPES
from hierfl.algorithms.base import Algorithm, Settings, Step
from hierfl.algorithms.ef_lion import EFLion
from hierfl.algorithms.ef_muon import EFMuon
from hierfl.experiments.table_formats import format_markdown_table
from hierfl.numerics.layout import Layout
from hierfl.process.heap import keep_freed_memory

MODELS = (
    ((16, 25), (16,), (32, 144), (32,), (96, 800), (96,), (10, 96), (10,)),  # the demo's `cnn`
    SHAPES,
    ((8192, 512), *((2048, 512), (2048,), (512, 2048), (512,)) * 6),  # an embedding, and six MLPs
)
CLUSTER_SIZES = (4, 20)
STEPS = 5


def make_ballots(algorithm: Algorithm) -> tuple[dict[Step, bytes], float]:
    """Return a device's ballots of a round, and the seconds for one."""
    generator = np.random.default_rng(0)
    state = algorithm.device_state()
    ballots = {}
    seconds = []
    for step in range(1, STEPS + 1):
        at = Step(1, "node", 1, step, np.float32(0.001))
        gradient = generator.standard_normal(algorithm.layout.d, np.float32)
        start = time.process_time()
        ballots[at] = algorithm.ballot(state, gradient, at)
        seconds.append(time.process_time() - start)
    return ballots, median(seconds)


def time_edge_step(algorithm: Algorithm, ballots: dict[Step, bytes], devices: int) -> float:
    """Return the seconds of an edge's step in which all devices send the same ballot."""
    edge_round = algorithm.edge_round(algorithm.edge_state(), [1] * devices)
    seconds = []
    for at, ballot in ballots.items():
        start = time.process_time()
        for device in range(devices):
            edge_round.add(device, ballot)
        edge_round.decide(at)
        seconds.append(time.process_time() - start)
    return median(seconds)


def measure_algorithm(algorithm: Algorithm) -> list[float]:
    """Return a device's ms, and then an edge's ms and MB for each of `CLUSTER_SIZES`."""
    ballots, ballot_s = make_ballots(algorithm)
    figures = [1e3 * ballot_s]
    for devices in CLUSTER_SIZES:
        figures.append(1e3 * time_edge_step(algorithm, ballots, devices))
        tracemalloc.start()  # which slows the step, so it is taken again
        time_edge_step(algorithm, ballots, devices)
        figures.append(tracemalloc.get_traced_memory()[1] / 1e6)
        tracemalloc.stop()
    return figures


def main() -> None:
    """Print a row for each model, with `ef-muon` / `ef-lion` in each cell."""
    keep_freed_memory()  # as a node does
    rows = []
    for shapes in MODELS:
        layout = Layout(tuple(map(str, range(len(shapes)))), shapes)
        muon, lion = (measure_algorithm(kind(layout, Settings())) for kind in (EFMuon, EFLion))
        cells = [f"{own:.3g} / {other:.3g}" for own, other in zip(muon, lion, strict=True)]
        rows.append([f"{layout.d:,}", *cells])
    edges = [f"an edge of {size}, {unit}" for size in CLUSTER_SIZES for unit in ("ms", "MB")]
    print(format_markdown_table(["parameters", "a ballot, ms", *edges], rows))


if __name__ == "__main__":
    main()
