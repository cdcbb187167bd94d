"""Compares the vote on packed bits with unpacking all vectors and adding them.

The sum is computed in int16, which is sufficient for any number of voters here, and in uint8, the
fastest type in NumPy, which is limited to 255 voters. All three compute the majority and the ties
of the same ballots in the same run. The ratios are comparable between machines, the times are not.

    python -m benchmarks.speed.vote [--lion COMMIT] [--turns 3]

With `--lion`, it compares the edge of `ef-lion` with that of an earlier commit instead, in turn:
the time from the last ballot to the decision, with 1.7 million parameters. The ballots are random,
and arrive in random order, each after the edge has dealt with the one before. The last column has
all work of a step, which is the wait if all ballots arrive at once.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hierfl.algorithms.base import Settings, Step
from hierfl.algorithms.ef_lion import EFLion
from hierfl.numerics.layout import Layout
from hierfl.numerics.vote import VoteCounter
from hierfl.process.heap import keep_freed_memory

REPOSITORY = Path(__file__).resolve().parents[2]

VOTERS = (5, 20, 100)
COORDINATES = (100_000, 1_000_000, 16_000_000)

SHAPES = ((32, 25), (32,), (64, 800), (64,), (512, 3136), (512,), (10, 512), (10,))
"""The tensors of `plain_cnn`, as matrices."""

STEPS = 15
ROUNDS = 3
LION_CASES = ((1, True), (4, True), (4, False), (20, True), (20, False))
"""The number of devices, and whether they are equal."""


Packed = NDArray[np.uint8]


def unpack_and_sum(ballots: Sequence[bytes], d: int, dtype: type) -> tuple[Packed, Packed]:
    """Return the packed majority and the ties, computed with one integer per coordinate."""
    negatives: NDArray[Any] = np.zeros(d, dtype)
    for ballot in ballots:
        packed = np.frombuffer(ballot, np.uint8)
        negatives += np.unpackbits(packed, count=d, bitorder="little")
    half = len(ballots) // 2
    majority = np.packbits(negatives > half, bitorder="little")
    if len(ballots) % 2:
        return majority, np.zeros_like(majority)
    return majority, np.packbits(negatives == half, bitorder="little")


def packed_majority(votes: VoteCounter, ballots: Sequence[bytes]) -> tuple[Packed, Packed]:
    """Return the same, computed with bit planes."""
    votes.clear()
    for ballot in ballots:
        votes.add(ballot)
    majority, ties = votes.compute_majority()
    return majority, np.zeros_like(majority) if ties is None else ties


def compare(voters: int, d: int, seconds: float = 1.0) -> list[float]:
    """Return the minimum seconds of the sums in int16 and uint8 and of the packed majority."""
    generator = np.random.default_rng([voters, d])
    ballots = [generator.bytes(d // 8) for _ in range(voters)]
    votes = VoteCounter(d)
    methods: list[Callable[[], tuple[Packed, Packed]]] = [
        lambda: unpack_and_sum(ballots, d, np.int16),
        lambda: unpack_and_sum(ballots, d, np.uint8),
        lambda: packed_majority(votes, ballots),
    ]
    wide, narrow, packed = (method() for method in methods)
    if not (np.array_equal(wide, packed) and np.array_equal(narrow, packed)):
        raise AssertionError(f"the majorities of {voters} voters differ")
    min_seconds = [float("inf")] * len(methods)
    end = time.perf_counter() + seconds
    while float("inf") in min_seconds or time.perf_counter() < end:
        for i, method in enumerate(methods):
            start = time.perf_counter()
            method()
            min_seconds[i] = min(min_seconds[i], time.perf_counter() - start)
    return min_seconds


def draw_magnitudes(generator: np.random.Generator, spread: float) -> NDArray[Any]:
    """Return a device's magnitudes, float32[d], whose rows and columns differ by `spread`."""
    tensors = []
    for shape in SHAPES:
        rows, columns = (generator.lognormal(0, spread, size) for size in (*shape, 1)[:2])
        tensors.append(np.outer(rows, columns).ravel())
    return 1e-3 * np.concatenate(tensors, dtype=np.float32)


def draw_signs(generator: np.random.Generator, d: int) -> bytes:
    """Return `d` random packed signs."""
    return np.packbits(generator.integers(2, size=d, dtype=np.bool_), bitorder="little").tobytes()


def print_lion_times(devices: int, is_equal: bool) -> None:
    """Run rounds at an `ef-lion` edge, and print mean seconds and a hash of the results.

    The seconds are those from the last ballot to the decision in a round's first step and in the
    other steps, and those of all work in a step. The first round is left out.
    """
    keep_freed_memory()  # as an edge does
    generator = np.random.default_rng(devices)
    layout = Layout(tuple(map(str, range(len(SHAPES)))), SHAPES)
    algorithm = EFLion(layout, Settings(steps=STEPS))
    # The scales of equal devices are never clipped. Those of unequal ones are, in each tensor.
    examples = [100 if is_equal else int(generator.integers(50, 500)) for _ in range(devices)]
    weights = [np.float32(devices * count / sum(examples)) for count in examples]
    scales = [
        algorithm.scales_codec.encode(weight * draw_magnitudes(generator, 0.1 if is_equal else 0.7))
        for weight in weights
    ]
    state = algorithm.edge_state()
    state["common"] += 1e-4 * generator.standard_normal(layout.d, np.float32)
    results = hashlib.sha256()
    waits = np.zeros((ROUNDS, STEPS))
    busy = np.zeros((ROUNDS, STEPS))
    for round_number in range(1, ROUNDS + 1):
        edge_round = algorithm.edge_round(state, examples)
        for step in range(1, STEPS + 1):
            at = Step(1, "edge", round_number, step, np.float32(0.001))
            heads = scales if step == 1 else [b""] * devices
            ballots = [head + draw_signs(generator, layout.d) for head in heads]
            order = generator.permutation(devices).tolist()
            started_at = time.perf_counter()
            edge_round.prepare_step(at, devices)
            for device in order:
                arrived_at = time.perf_counter()
                edge_round.add(device, ballots[device])
            decision = edge_round.decide(at)
            decided_at = time.perf_counter()
            waits[round_number - 1, step - 1] = decided_at - arrived_at
            busy[round_number - 1, step - 1] = decided_at - started_at
            results.update(decision)
        results.update(edge_round.report(at))
    print(waits[1:, 0].mean(), waits[1:, 1:].mean(), busy[1:].mean(), results.hexdigest()[:12])


def measure_lion(checkout: Path | str, devices: int, is_equal: bool) -> tuple[list[float], str]:
    """Return what `print_lion_times` prints in a new process with a checkout's hierfl."""
    program = f"import runpy; runpy.run_path({__file__!r})['print_lion_times']{devices, is_equal}"
    output = subprocess.check_output(
        [sys.executable, "-P", "-c", program],
        env={**os.environ, "PYTHONPATH": str(checkout)},
        text=True,
    )
    *seconds, results_hash = output.split()
    return [*map(float, seconds)], results_hash


def compare_lion(commit: str, turns: int) -> None:
    """Print the medians of the edge's times now and at a commit, and of their ratios."""
    print("| devices | first step, ms | other steps, ms | all work of a step, ms |")
    print("| --- | --- | --- | --- |")
    with tempfile.TemporaryDirectory() as earlier:
        archive = subprocess.check_output(["git", "archive", commit], cwd=REPOSITORY)
        subprocess.run(["tar", "-x"], input=archive, cwd=earlier, check=True)
        for devices, is_equal in LION_CASES:
            runs = [
                measure_lion(checkout, devices, is_equal)
                for _ in range(turns)
                for checkout in (REPOSITORY, earlier)
            ]
            if len({results_hash for _, results_hash in runs}) > 1:
                raise AssertionError(f"the results of {devices} devices differ from {commit}")
            milliseconds = 1e3 * np.array([seconds for seconds, _ in runs])
            now = milliseconds[::2]
            before = milliseconds[1::2]
            medians = np.median([now, before, now / before], axis=1)
            cells = [f"{own:.1f} / {other:.1f} = {ratio:.2f}" for own, other, ratio in medians.T]
            kind = "equal" if is_equal else "unequal"
            print(f"| {devices}, {kind} | {' | '.join(cells)} |", flush=True)


def compare_majorities() -> None:
    """Print one line per size."""
    print("                       milliseconds                  speedup over")
    print("voters  coordinates    int16    uint8   packed        int16    uint8")
    for d in COORDINATES:
        for voters in VOTERS:
            wide, narrow, packed = compare(voters, d)
            print(
                f"{voters:6}  {d:11,}  {wide * 1e3:7.2f}  {narrow * 1e3:7.2f}  {packed * 1e3:7.2f}"
                f"      {wide / packed:7.1f}  {narrow / packed:7.1f}",
                flush=True,
            )


def main() -> None:
    """Print the table that the arguments select."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lion", metavar="COMMIT")
    parser.add_argument("--turns", type=int, default=3)
    arguments = parser.parse_args()
    if arguments.lion:
        compare_lion(arguments.lion, arguments.turns)
    else:
        compare_majorities()


if __name__ == "__main__":
    main()
