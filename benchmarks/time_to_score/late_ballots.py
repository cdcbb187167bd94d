"""Compares late ballots with waiting for all devices, on other data, fleets and models.

    python -m benchmarks.time_to_score.late_ballots [--held-out] [--out FOLDER] [CASE ...]

The runs have hierfl's own simulated time, in which each device has a link of its own. A case has
40 rounds with and without late ballots. All cases need about twenty minutes on one core; the same
command goes on with the missing results.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
from torch import nn

import hierfl
from benchmarks.common.stored_results import Result, load_or_measure
from benchmarks.time_to_score.conditions import (
    DEVICES,
    DEVICES_PER_EDGE,
    EDGES,
    FLEETS,
    LATE_QUORUM,
    LINKS,
    PARTITION,
    SEEDS,
    TARGET_ACCURACY,
    USUAL_BATCH,
)
from benchmarks.time_to_score.curves import Curve, format_times
from hierfl.experiments.table_formats import format_markdown_table

MODULE = "benchmarks.time_to_score.late_ballots"

PARTITIONS = {
    "dir": PARTITION,
    "rare": {"kind": "function", "function": f"{MODULE}:give_two_classes_to_slowest"},
}

RARE_CLASSES = (0, 1)

ROUNDS = 40
MORE_ROUNDS = 50
"""With rare classes, late ballots also get a quarter more rounds, to make up for fewer ballots."""

HELD_OUT_SEEDS = (10, 11, 12)
"""The seeds for trials of another rule, which must not look at the test set."""


class Case(NamedTuple):
    """A key of `PARTITIONS`, a key of `FLEETS`, and what is trained with which quorum."""

    partition: str = "dir"
    fleet: str = "mixed"
    model: str = "cnn"
    algorithm: str = "ef-muon"
    quorum: float = LATE_QUORUM


CASES = {
    "rare-classes": Case(partition="rare"),
    "half-slow": Case(fleet="half"),
    "half-slow-half-quorum": Case(fleet="half", quorum=0.5),
    "batch-norm": Case(model=f"{MODULE}:make_batch_norm_cnn"),
    "hier-signsgd": Case(algorithm="hier-signsgd"),
}


def give_two_classes_to_slowest(
    labels: Sequence[int], devices: Mapping[str, str], seed: int
) -> list[np.ndarray]:
    """Deal the samples evenly, but `RARE_CLASSES` only to the last device of each edge."""
    order = np.random.default_rng(seed).permutation(len(labels))
    is_rare = np.isin(np.asarray(labels)[order], RARE_CLASSES)
    shares = np.array_split(order[~is_rare], len(devices))
    for edge, rare in enumerate(np.array_split(order[is_rare], len(EDGES))):
        slowest = (edge + 1) * DEVICES_PER_EDGE - 1
        shares[slowest] = np.concatenate([shares[slowest], rare])
    return shares


def make_batch_norm_cnn() -> nn.Module:
    """Return three convolutions, each with BatchNorm, and a linear classifier."""
    layers: list[nn.Module] = []
    for inputs, outputs in ((1, 16), (16, 32), (32, 64)):
        convolution = nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False)
        layers += [convolution, nn.BatchNorm2d(outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64 * 4 * 4, 10))


def make_topology(case: Case, rounds: int, seed: int, is_held_out: bool) -> dict[str, Any]:
    """Return the keys of a run in simulated time; a quorum of 1 waits for all devices."""
    link = LINKS["calm"]
    rate = f"{link.rate_bps / 1e6:g}mbit"
    speeds = zip(DEVICES, FLEETS[case.fleet] * len(EDGES), strict=True)
    return {
        "seed": seed,
        "model": case.model,
        "data": {"partition": PARTITIONS[case.partition], "validation": 0.1 * is_held_out},
        "algorithm": {"name": case.algorithm, "rounds": rounds, "batch_size": USUAL_BATCH},
        "quorum": {"devices": case.quorum, "late": "count"} if case.quorum < 1 else {},
        "speeds": {name: f"{1000 * seconds:g}ms" for name, seconds in speeds},
        "links": {"device": {"up": rate, "down": rate, "delay": f"{500 * link.round_trip_s:g}ms"}},
        "edges": [{"name": edge, "devices": DEVICES_PER_EDGE} for edge in EDGES],
    }


def measure_curve(case: Case, rounds: int, seed: int, is_held_out: bool, out: Path) -> Curve:
    """Return a run's accuracy after each round; `out` keeps the result."""

    def measure() -> Result:
        topology = make_topology(case, rounds, seed, is_held_out)
        with tempfile.TemporaryDirectory(prefix="late-ballots-") as folder:
            run = hierfl.run(topology, runtime="memory", out=folder, progress=False)
            return {key: [line[key] for line in run.metrics] for key in ("wall_s", "accuracy")}

    name = "-".join(str(part).rpartition(":")[2] for part in (*case, rounds, seed))
    result = load_or_measure(
        out / ("held-out" if is_held_out else "test") / f"{name}.json", measure
    )
    return Curve(result["wall_s"], [0] * rounds, result["accuracy"])


def measure_case(name: str, is_held_out: bool, out: Path) -> list[list[str]]:
    """Return a case's rows of the table."""
    case = CASES[name]
    seeds = HELD_OUT_SEEDS if is_held_out else SEEDS
    variants = [(case._replace(quorum=1), ROUNDS), (case, ROUNDS)]
    if case.partition == "rare":
        variants.append((case, MORE_ROUNDS))
    rows = []
    for variant, rounds in variants:
        curves = [measure_curve(variant, rounds, seed, is_held_out, out) for seed in seeds]
        rule = "waits for all" if variant.quorum == 1 else "late ballots"
        total_s = fmean(curve.seconds[-1] for curve in curves)
        accuracy = fmean(curve.accuracy[-1] for curve in curves)
        figures = [format_times(curves), f"{total_s:.1f}", f"{accuracy:.2%}"]
        rows.append([name, rule, str(rounds), *figures])
    return rows


def main() -> None:
    """Measure what is missing, and print a table with the means of three seeds."""
    parser = argparse.ArgumentParser(f"python -m {MODULE}", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"of {', '.join(CASES)}")
    parser.add_argument("--held-out", action="store_true", help="score a tenth of the training set")
    parser.add_argument("--out", type=Path, default=Path("runs/late-ballots"), metavar="FOLDER")
    arguments = parser.parse_args()
    if unknown := {*arguments.cases} - CASES.keys():
        parser.error(f"there is no case {min(unknown)}; choose from {', '.join(CASES)}")
    rows = []
    for name in arguments.cases or CASES:
        rows += measure_case(name, arguments.held_out, arguments.out)
    header = ["case", "a step", "rounds", f"s to {TARGET_ACCURACY:.0%}", "s in all", "final score"]
    print(format_markdown_table(header, rows))


if __name__ == "__main__":
    main()
