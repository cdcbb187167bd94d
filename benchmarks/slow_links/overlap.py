"""Measures how much faster a federation is if its rounds overlap, with a distant cloud.

A proxy between each edge and the cloud delays all bytes. For each delay, the same federation runs
without and with `overlap: {rounds: 1}`, in turn. The table has steps per second, as the median of
the rounds after the third.

    python -m benchmarks.slow_links.overlap [--rounds 16] [--set algorithm.edge_steps=30]
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path

from benchmarks.common.run_folder import ENVIRONMENT, metrics
from benchmarks.common.wires import Wire
from hierfl.config import Config, load_config
from hierfl.planning.plan import resolve_config
from hierfl.process.ports import PortReservations

DELAYS_MS = (0, 50, 200, 800)
"""The delays of each direction."""

TURNS = 2
"""How often each run is repeated."""

FIRST = 3
"""The first round whose end is measured, so that the start of the run is left out."""


async def steps_per_second(config: Config, delay: float) -> float:
    """Run a federation whose edges are `delay` seconds away from the cloud."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder)
        (out / "config.yaml").write_text(config.to_yaml())
        wires = {edge.name: Wire(config.cloud.address, delay) for edge in config.edges}
        dials = [f"{name}={await wire.open()}" for name, wire in wires.items()]
        command = [sys.executable, "-m", "benchmarks.common.wired_launch", folder, *dials]
        run = await asyncio.create_subprocess_exec(
            *command, env=ENVIRONMENT, stdout=subprocess.DEVNULL
        )
        try:
            if await run.wait():
                raise SystemExit(f"a run failed with exit code {run.returncode}")
        finally:
            for wire in wires.values():
                await wire.close()
        ends = [line["wall_s"] for line in metrics(out)[FIRST - 1 :]]
    seconds: float = statistics.median(after - before for before, after in pairwise(ends))
    return config.algorithm.edge_steps / seconds


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.slow_links.overlap")
    parser.add_argument("--rounds", type=int, default=16)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    chosen = parser.parse_args()
    print("delay, ms  steps/s without  with overlap  ratio")
    for delay in DELAYS_MS:
        found: dict[int, list[float]] = {0: [], 1: []}
        for _ in range(TURNS):
            for overlap, rates in found.items():
                with PortReservations() as ports:
                    sets = [
                        "algorithm.name=hier-signsgd",
                        *chosen.set,
                        f"algorithm.rounds={chosen.rounds}",
                        f"overlap.rounds={overlap}",
                        f"cloud.address={ports.reserve_port('cloud.address', '127.0.0.1:0')}",
                    ]
                    config = resolve_config(load_config(None, sets))
                    rates.append(asyncio.run(steps_per_second(config, delay / 1000)))
        without, overlapped = (statistics.median(rates) for rates in found.values())
        print(
            f"{delay:9}  {without:15.1f}  {overlapped:12.1f}  {overlapped / without:5.2f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
