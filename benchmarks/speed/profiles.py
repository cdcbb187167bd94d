"""Profiles the cloud, an edge and a device of a running federation (see README.md).

py-spy (`pip install py-spy`) samples all threads of the three processes. Samples of waiting threads
are left out. Each other sample counts for the innermost function of hierfl on its stack.

    python -m benchmarks.speed.profiles [--seconds 20] [--set algorithm.rounds=200]
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from benchmarks.common.run_folder import ENVIRONMENT, last_round
from benchmarks.common.run_nodes import Node, living

NAMES = ("cloud", "east", "east-0")
"""The profiled nodes of the default federation."""

LARGEST = 5
"""The number of functions that are printed for each node."""

LIMIT_S = 120.0

WAITS = re.compile(
    r"\w*\.?(select|wait|get|result|_run_once|run_one|receive|_worker|_wait_for_tstate_lock) |"
    r"Thread\.run "
)
"""The innermost functions of threads that wait, among them gRPC's functions."""

OURS = re.compile(r"(\S+) \(((?:hierfl|clients|edge|cloud)/\S+\.py):\d+\)")


def costs(samples: Path) -> Counter[str]:
    """Return the number of samples by function, from py-spy's raw format."""
    found: Counter[str] = Counter()
    for line in samples.read_text().splitlines():
        stack, _, count = line.rpartition(" ")
        frames = stack.split(";")
        if WAITS.match(frames[-1]):
            continue
        ours = [match for frame in frames if (match := OURS.fullmatch(frame))]
        name = f"`{ours[-1][1]}` ({ours[-1][2]})" if ours else "gRPC, asyncio and others"
        found[name] += int(count)
    return found


def profiled(sets: list[str], seconds: int, folder: Path) -> dict[str, Counter[str]]:
    """Run a federation, and return the costs of each of `NAMES`."""
    out = folder / "run"
    command = [sys.executable, "-m", "hierfl", "run", "--out", str(out)]
    command += [word for text in ["algorithm.name=hier-signsgd", *sets] for word in ("--set", text)]
    run = subprocess.Popen(command, env=ENVIRONMENT, stdout=subprocess.DEVNULL)
    try:
        limit = time.monotonic() + LIMIT_S
        while last_round(out) < 1:  # the start is not profiled
            if run.poll() is not None or time.monotonic() > limit:
                raise SystemExit("the federation has not finished a round")
            time.sleep(0.2)
        found: dict[str, Node] = {node.name: node for node in living(out) if node.name in NAMES}
        files = {name: folder / f"{name}.txt" for name in NAMES}
        recorders = [
            subprocess.Popen(
                [
                    "py-spy",
                    "record",
                    "--pid",
                    str(found[name].pid),
                    "--duration",
                    str(seconds),
                    "--format",
                    "raw",
                    "--output",
                    str(file),
                ],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            for name, file in files.items()
        ]
        for recorder in recorders:
            recorder.wait(seconds + LIMIT_S)
    finally:
        run.terminate()
        run.wait()
    return {name: costs(file) for name, file in files.items()}


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.profiles")
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--set", action="append", default=["algorithm.rounds=1000"])
    chosen = parser.parse_args()
    if shutil.which("py-spy") is None:
        raise SystemExit("py-spy is missing: pip install py-spy")
    print("| node | function | share |\n| --- | --- | --- |")
    with tempfile.TemporaryDirectory() as folder:
        for name, found in profiled(chosen.set, chosen.seconds, Path(folder)).items():
            for function, count in found.most_common(LARGEST):
                print(f"| {name} | {function} | {count / found.total():.0%} |")


if __name__ == "__main__":
    main()
