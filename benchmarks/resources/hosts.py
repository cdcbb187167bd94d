"""Compares fifty devices in one process each with fifty devices in one process: speed and memory.

Both are `hierfl run` of the same federation, 2 edges with 25 devices each on digits, with
bit-identical results. The memory is the largest sum of the devices' proportional set sizes (PSS),
sampled twice per second.

    python -m benchmarks.resources.hosts
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.common.process_memory import pss_of_commands

DEVICES = 50
ROUNDS = 6
LOOK_S = 0.5
SETS = [
    "data.dataset=digits",
    "model=mlp",
    "algorithm.name=hier-signsgd",
    "algorithm.edge_steps=10",
    "algorithm.batch_size=16",
    f"algorithm.rounds={ROUNDS}",
    "evaluate.every=100",
    f"edges.0.devices={DEVICES // 2}",
    f"edges.1.devices={DEVICES // 2}",
]
NAMES = [f"{edge}-{i}" for edge in ("east", "west") for i in range(DEVICES // 2)]
VARIANTS = {"one per process": [], "one process": [f"hosts={{all: [{', '.join(NAMES)}]}}"]}


def measure(sets: list[str], out: Path) -> tuple[float, int, str]:
    """Run a federation; return its steps per second without the first round, memory and hash."""
    arguments = [part for text in [*SETS, *sets] for part in ("--set", text)]
    command = [sys.executable, "-m", "hierfl", "run", *arguments, "--out", str(out)]
    max_pss = 0
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as run:
        while run.poll() is None:
            max_pss = max(max_pss, pss_of_commands(f"device {out / 'config.yaml'}"))
            time.sleep(LOOK_S)
    if run.returncode:
        raise SystemExit(f"{' '.join(command)} ended with {run.returncode}")
    rounds = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    seconds = rounds[-1]["wall_s"] - rounds[0]["wall_s"]
    summary = json.loads((out / "summary.json").read_text())
    return 10 * (ROUNDS - 1) / seconds, max_pss, str(summary["model_sha256"])


def main() -> None:
    """Print the table."""
    print(f"{DEVICES} devices     steps/s  memory, MB  per device  hash")
    with tempfile.TemporaryDirectory() as folder:
        for variant, sets in VARIANTS.items():
            rate, used, hashed = measure(sets, Path(folder) / variant.replace(" ", "-"))
            print(
                f"{variant:15}  {rate:7.2f}  {used / 1e6:10.0f}  {used / 1e6 / DEVICES:10.1f}  "
                f"{hashed[:12]}",
                flush=True,
            )


if __name__ == "__main__":
    main()
