"""Compares the steps of a large model with a copy in memory.

A rate counts the bytes that the operation must at least read and write. The operations are measured
in turn, and the shortest time counts.

    python -m benchmarks.speed.large [--parameters N]
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from io import BytesIO
from typing import NamedTuple

import numpy as np

from hierfl.algorithms.mean import update_momentum
from hierfl.checkpoint.state import Checkpoint, read_checkpoint, serialize_checkpoint
from hierfl.codecs.sign import Sign
from hierfl.numerics import signs, tally
from hierfl.numerics.layout import Layout
from hierfl.numerics.vote import VoteCounter
from hierfl.protocol.vectors import hash_model

DEVICES = 10
EDGES = 4
STEPS = 15


class Operation(NamedTuple):
    """An operation on vectors of d coordinates.

    Attributes:
        name: what it does.
        size: the bytes that it must read and write, per coordinate.
        run: runs it once.
    """

    name: str
    size: float
    run: Callable[[], object]


def operations(d: int) -> list[Operation]:
    """Return the copy, then the operations of a device, an edge and the cloud."""
    generator = np.random.default_rng(1)
    weights, gradient = (generator.standard_normal(d, np.float32) for _ in range(2))
    momentum = np.zeros(d, np.float32)
    bits = signs.pack(gradient)
    ballots = [generator.bytes(bits.size) for _ in range(DEVICES)]
    counter = VoteCounter(d)
    total = tally.MajorityTally(d)
    codec = Sign(Layout(("all",), ((d,),)))
    for step in range(STEPS):
        total.add(ballots[step % DEVICES])
    report = total.encode()
    encoded = codec.encode(gradient)
    stored = BytesIO(b"".join(serialize_checkpoint(Checkpoint("run", 1, {"base": weights}, {}))))

    def vote() -> None:
        counter.clear()
        for ballot in ballots:
            counter.add(ballot)
        counter.compute_majority()

    def restore() -> None:
        stored.seek(0)
        read_checkpoint(stored)

    return [
        Operation("copy of a float32 vector", 8, lambda: np.copyto(momentum, gradient)),
        Operation("momentum", 12, lambda: update_momentum(momentum, gradient, 0.9)),
        Operation("ballot: signs", 4, lambda: signs.pack(momentum)),
        Operation("decision applied", 8, lambda: signs.apply_sign_step(weights, bits, 0.001)),
        Operation(f"vote of {DEVICES} devices", (DEVICES + 1) / 8, vote),
        Operation(
            f"model change from {EDGES} reports",
            4 + EDGES * len(report) / d,
            lambda: tally.sum_weighted_tallies([(1 / EDGES, report)] * EDGES, -0.001, d, STEPS),
        ),
        Operation("sign codec: encode", 4, lambda: codec.encode(gradient)),
        Operation("sign codec: decode", 4, lambda: codec.decode(encoded)),
        Operation("model hash", 4, lambda: hash_model(weights)),
        Operation("checkpoint restored, without the disk", 8, restore),
    ]


def main() -> None:
    """Print one line per operation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=int, default=50_000_000)
    d = parser.parse_args().parameters
    measured = operations(d)
    min_seconds = dict.fromkeys(measured, float("inf"))
    for _ in range(5):
        for operation in measured:
            start = time.perf_counter()
            operation.run()
            min_seconds[operation] = min(min_seconds[operation], time.perf_counter() - start)
    copy = measured[0].size * d / min_seconds[measured[0]]
    print(f"{d:,} parameters                          ms    GB/s   of a copy's rate")
    for operation, seconds in min_seconds.items():
        rate = operation.size * d / seconds
        print(f"{operation.name:38}  {seconds * 1e3:6.0f}  {rate / 1e9:6.2f}   {rate / copy:6.2f}")


if __name__ == "__main__":
    main()
