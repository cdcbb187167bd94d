"""What a slow device costs a cluster whose quorum does not need it, in real and in simulated time.

    python -m benchmarks.slow_device [--steps 1 5] [--rounds 30]

Two devices need 0.1 s for a gradient, and a third one 2 s. The figure is the mean duration of a
round with all three and `quorum.devices: 0.6`, divided by the mean with the two fast devices alone.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

import yaml

from benchmarks._soak_folder import ENVIRONMENT, metrics

GRADIENT_SECONDS = {"fast-0": 0.1, "fast-1": 0.1, "slow": 2.0}

WARM_UP_ROUNDS = 8
"""Rounds that are not measured: an edge stops waiting for a device after `max_missed`, 5."""

SLEEPING_TASK = f"""
import time
from hierfl import Classification

class SleepingTask(Classification):
    def load(self, node):
        self.seconds = {GRADIENT_SECONDS}.get(node.name, 0)
        return super().load(node)

    def loss(self, model, batch):
        if model.training:
            time.sleep(self.seconds)
        return super().loss(model, batch)
"""


def measure_round_seconds(devices: list[str], steps: int, rounds: int, is_simulated: bool) -> float:
    """Run a cluster of these devices, and return the mean duration of a round."""
    topology: dict[str, object] = {
        "model": "linear",
        "data": {"dataset": "digits"},
        "algorithm": {"edge_steps": steps, "rounds": rounds},
        "quorum": {"devices": 0.6},
        "edges": [{"name": "edge", "devices": devices}],
    }
    if is_simulated:
        speeds = {name: f"{1000 * GRADIENT_SECONDS[name]:.0f}ms" for name in devices}
        topology |= {"runtime": "memory", "speeds": speeds}
    else:
        topology["task"] = "sleeping:SleepingTask"
    with tempfile.TemporaryDirectory(prefix="slow-device-") as name:
        folder = Path(name)
        (folder / "sleeping.py").write_text(SLEEPING_TASK)
        (folder / "topology.yaml").write_text(yaml.safe_dump(topology))
        command = [sys.executable, "-m", "hierfl", "run", "topology.yaml", "--out", "run"]
        done = subprocess.run(
            command, cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise SystemExit(done.stderr)
        ends = [line["wall_s"] for line in metrics(folder / "run")][WARM_UP_ROUNDS:]
    return float(ends[-1] - ends[0]) / (len(ends) - 1)


def main() -> None:
    """Print the ratio for each number of steps and each kind of time."""
    parser = argparse.ArgumentParser(prog="benchmarks.slow_device")
    parser.add_argument("--steps", type=int, nargs="+", default=[1, 5], help="edge_steps")
    parser.add_argument("--rounds", type=int, default=30)
    arguments = parser.parse_args()
    all_devices = list(GRADIENT_SECONDS)
    for steps in arguments.steps:
        for clock in ("real", "simulated"):
            without, with_slow = (
                measure_round_seconds(devices, steps, arguments.rounds, clock == "simulated")
                for devices in (all_devices[:2], all_devices)
            )
            print(
                f"edge_steps {steps}, {clock} time: a round takes {with_slow:.3f} s with the slow "
                f"device and {without:.3f} s without it: {with_slow / without:.2f} times",
                flush=True,
            )


if __name__ == "__main__":
    main()
