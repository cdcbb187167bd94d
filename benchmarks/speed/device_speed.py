"""The step of a device that has a machine to itself: with all its cores, and with an SD card.

    python -m benchmarks.speed.device_speed [cores] [lion] [card] [demo] [tiny] [--pairs 3]

Each row compares two ways in alternating runs, and prints the pair with the median ratio. A step
includes its share of the round's end. It needs Linux and idle cores.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
PLAIN_CNN = FOLDER / "plain_cnn.py"
ENVIRONMENT = {key: value for key, value in os.environ.items() if not key.endswith("_NUM_THREADS")}

TOPOLOGY = """
evaluate: {every: 1000}
algorithm: {name: hier-signsgd, lr: 0.001}
edges: [{name: edge, devices: 1}]
"""

LARGE = ["model=plain_cnn:build", "algorithm.rounds=5"]
SLOW_DEMO = ["algorithm.batch_size=256", "algorithm.rounds=11"]  # the batch mimics a slower CPU
DEMO = ["algorithm.rounds=11"]
TINY = ["model={mlp: {hidden: [16]}}", "algorithm.rounds=21"]
AUTO = "threads=auto"


def measure_step(overrides: Sequence[str], card_mb_s: float | None = None) -> float:
    """Return the mean seconds of a step of `hierfl run`, without the first round."""
    environment = {**ENVIRONMENT}
    if card_mb_s is not None:
        environment |= {"PYTHONPATH": str(FOLDER / "card"), "CARD_MB_S": str(card_mb_s)}
    command = [sys.executable, "-m", "hierfl", "run", "tree.yaml", "--out", "run"]
    command += [f"--set={text}" for text in overrides]
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(PLAIN_CNN, folder)
        Path(folder, "tree.yaml").write_text(TOPOLOGY, "utf-8")
        subprocess.run(command, cwd=folder, env=environment, check=True, stdout=subprocess.DEVNULL)
        lines = Path(folder, "run", "metrics.jsonl").read_bytes().splitlines()
    first, *_, last = map(json.loads, lines)
    return float((last["wall_s"] - first["wall_s"]) / (last["steps"] - first["steps"]))


def measure_plain_step() -> float:
    """Return the seconds of a step of a plain loop, in a process without hierfl's settings."""
    return float(subprocess.check_output([sys.executable, "-P", PLAIN_CNN], env=ENVIRONMENT))


ROWS: dict[str, tuple[str, Callable[[], float], Callable[[], float]]] = {
    "cores": (
        "a CNN of 1.7 million parameters with `auto`, beside a plain PyTorch loop",
        partial(measure_step, [*LARGE, AUTO]),
        measure_plain_step,
    ),
    "lion": (
        "the same with `ef-lion`",
        partial(measure_step, [*LARGE, AUTO, "algorithm.name=ef-lion"]),
        measure_plain_step,
    ),
    "card": (
        "the demo's model with batch 256 on a card of 10 MB/s, beside this disk",
        partial(measure_step, SLOW_DEMO, card_mb_s=10),
        partial(measure_step, SLOW_DEMO),
    ),
    "demo": (
        "the demo's model with `auto`, beside one thread",
        partial(measure_step, [*DEMO, AUTO]),
        partial(measure_step, DEMO),
    ),
    "tiny": (
        "an MLP of 13,000 parameters with `auto`, beside one thread",
        partial(measure_step, [*TINY, AUTO]),
        partial(measure_step, TINY),
    ),
}


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", default=[*ROWS], help=", ".join(ROWS))
    parser.add_argument("--pairs", type=int, default=3)
    arguments = parser.parse_args()
    print("| a step | ms | beside, ms | ratio (range) |\n| --- | --- | --- | --- |")
    for label, measure, measure_reference in [ROWS[name] for name in arguments.rows]:
        pairs = [(measure(), measure_reference()) for _ in range(arguments.pairs)]
        results = sorted((step / reference, step, reference) for step, reference in pairs)
        ratio, step, reference = results[len(results) // 2]
        spread = f"{results[0][0]:.2f} to {results[-1][0]:.2f}"
        print(
            f"| {label} | {1e3 * step:.1f} | {1e3 * reference:.1f} | {ratio:.2f} ({spread}) |",
            flush=True,
        )


if __name__ == "__main__":
    main()
