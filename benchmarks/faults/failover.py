"""The pause that a failover costs: the longest round of a run in which an edge is lost.

    python -m benchmarks.faults.failover [--after 10] [--heartbeat 10]

The edge is killed, which closes its connections, or stopped, which is as silent as a power cut.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np

from benchmarks.common.run_folder import ENVIRONMENT, last_round, metrics
from benchmarks.common.run_nodes import find_process, living, send

FAULTS = {"killed": signal.SIGKILL, "stopped": signal.SIGSTOP}
ROUNDS_BEFORE = 10
PATIENCE_S = 300.0


def wait_for(is_so: Callable[[], bool], launcher: subprocess.Popen[bytes]) -> None:
    """Wait until a condition holds; end the program if the run ends or takes too long."""
    limit = time.monotonic() + PATIENCE_S
    while not is_so():
        if launcher.poll() is not None or time.monotonic() > limit:
            raise SystemExit("the run has ended, or makes no progress")
        time.sleep(0.1)


def signal_node(out: Path, name: str, number: signal.Signals) -> None:
    """Send a signal to a node of the run in a folder, if it is alive."""
    for node in living(out):
        if node.name == name and (process := find_process(node)):
            send(process, number)


def measure_pause(fault: str, after: float, heartbeat: float) -> str:
    """Lose the edge `east` of the default tree, and return a line with the result."""
    with tempfile.TemporaryDirectory(prefix="failover-") as folder:
        out = Path(folder)
        command = [sys.executable, "-m", "hierfl", "run", "--out", folder]
        for text in (
            *("data.dataset=digits", "model=mlp", "algorithm.rounds=1000000", "restart=never"),
            "algorithm.name=hier-signsgd",
            *(f"failover.after={after}", f"quorum.heartbeat={heartbeat}"),
        ):
            command += ["--set", text]
        quiet = subprocess.DEVNULL
        with subprocess.Popen(command, stdout=quiet, stderr=quiet, env=ENVIRONMENT) as launcher:
            try:
                wait_for(lambda: last_round(out) >= ROUNDS_BEFORE, launcher)
                signal_node(out, "east", FAULTS[fault])
                wait_for(lambda: "away" in metrics(out)[-1], launcher)
                lines = metrics(out)
            finally:
                signal_node(out, "east", signal.SIGKILL)
                launcher.terminate()
    durations = np.diff([line["wall_s"] for line in lines])
    missed = sum("east-0" in line.get("absent", ()) for line in lines)
    return (
        f"{fault}: the longest round took {durations.max():.1f} s, the median "
        f"{np.median(durations):.2f} s; rounds without the edge's devices: {missed}"
    )


def main() -> None:
    """Print the pause for each kind of fault."""
    parser = argparse.ArgumentParser(prog="benchmarks.faults.failover")
    parser.add_argument("--after", type=float, default=10.0, help="failover.after")
    parser.add_argument("--heartbeat", type=float, default=10.0, help="quorum.heartbeat")
    asked = parser.parse_args()
    for fault in FAULTS:
        print(measure_pause(fault, asked.after, asked.heartbeat), flush=True)


if __name__ == "__main__":
    main()
