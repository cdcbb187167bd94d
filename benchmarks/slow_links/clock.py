"""Checks the clock of simulations against the testbed; it needs root.

Each topology runs on the testbed, and with `runtime: memory` and the speed that `hierfl device
--bench` measures here. The table has the time of both to the same accuracy. The testbed is
faster where messages are small, since its links let a burst pass at once.

    sudo python -m benchmarks.slow_links.clock [--only NAME] [--target 0.9]
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common.run_folder import ENVIRONMENT, metrics
from hierfl.clients.bench import benchmark_device
from hierfl.config import load_config
from hierfl.learning.runtime.torch_settings import use_single_thread
from hierfl.planning.plan import resolve_config

COMMON = (
    "data.dataset=digits",
    "model={mlp: {hidden: [256]}}",
    "algorithm.name=hier-signsgd",
    "algorithm.lr=0.003",
    "algorithm.edge_steps=5",
    "algorithm.rounds=12",
    "quorum.heartbeat=120",
    "edges=[{name: east, devices: 2}, {name: west, devices: 2}]",
)

TOPOLOGIES = {
    "slow uplinks": ["links={device: {up: 50kbit, down: 1mbit}}"],
    "slow both ways": [
        "model={mlp: {hidden: [1024]}}",
        "links={device: {up: 250kbit, down: 250kbit}}",
    ],
    "slow edges": ["links={device: {up: 100kbit}, edge: {up: 50kbit, down: 500kbit}}"],
    "slow edges, overlap": [
        "links={device: {up: 100kbit}, edge: {up: 50kbit, down: 500kbit}}",
        "overlap.rounds=1",
    ],
    "a late device, quorum": [
        "edges=[{name: east, devices: 4}]",
        "quorum.devices=0.75",
        "links={device: {up: 50kbit}, nodes: {east-3: {up: 8kbit}}}",
    ],
    "float32, a region": [
        "algorithm.name=hier-sgd",
        "algorithm.lr=0.3",
        "edges=[{name: north, rounds: 2, edges: [{name: east, devices: 2}]}]",
        "links={device: {up: 2mbit, down: 4mbit}, edge: {up: 1mbit}}",
    ],
}


def run(sets: list[str], *options: str) -> list[dict[str, Any]]:
    """Run a federation, and return the lines of its metrics."""
    with tempfile.TemporaryDirectory() as folder:
        arguments = [*(f"--set={override}" for override in sets), *options, "--out", folder]
        command = [sys.executable, "-m", "hierfl", "run", *arguments]
        subprocess.run(command, env=ENVIRONMENT, stdout=subprocess.DEVNULL, check=True)
        return metrics(Path(folder))


def seconds_to(target: float, lines: list[dict[str, Any]]) -> float:
    """Return the time until an accuracy; NaN if it is not reached."""
    return float(next((line["wall_s"] for line in lines if line["accuracy"] >= target), "nan"))


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.slow_links.clock")
    parser.add_argument("--only", action="append", choices=TOPOLOGIES)
    parser.add_argument("--target", type=float, default=0.9)
    chosen = parser.parse_args()
    stop = ["evaluate.metric=accuracy", f"evaluate.stop_at={chosen.target}"]
    print("| topology | gradient, ms | testbed, s | simulated, s | difference |")
    print("| --- | --- | --- | --- | --- |")
    for name in chosen.only or TOPOLOGIES:
        sets = [*COMMON, *TOPOLOGIES[name], *stop]
        with use_single_thread():
            gradient = (
                1000
                * benchmark_device(
                    resolve_config(load_config(None, sets)), "east-0", 0.2
                ).gradient_s
            )
        real = seconds_to(chosen.target, run(sets, "--testbed", "netns"))
        simulation = ["runtime=memory", f"speeds={{'*': {gradient:.1f}ms}}"]
        computed = seconds_to(chosen.target, run([*sets, *simulation]))
        cells = name, f"{gradient:.1f}", f"{real:.1f}", f"{computed:.1f}"
        print(f"| {' | '.join(cells)} | {computed / real - 1:+.0%} |", flush=True)


if __name__ == "__main__":
    main()
