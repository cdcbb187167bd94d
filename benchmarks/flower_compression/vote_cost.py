"""The bytes and the time that `--votes-per-round 8` adds to rounds of one epoch on CIFAR-10.

    python -m benchmarks.flower_compression.vote_cost [bytes] [time] [--pictures FOLDER] [--turns 3]

`bytes` counts the kernel's IP packets between eight nodes and their two edges, and needs root.
`time` has only two nodes, each with an eighth of the pictures and an idle core: more nodes than
cores would compute while others wait, and so hide the round trips. The ways run in turn.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from benchmarks.accuracy.cifar10 import store_pictures
from benchmarks.accuracy.cifar_runs import DEVICES, EDGES, EXAMPLE, make_data
from benchmarks.common.capture import capture_packets, count_port_bytes
from benchmarks.common.wires import Wire
from benchmarks.flower_compression.vote_speed import format_ratios
from hierfl.config import Config, make_config
from hierfl.planning.plan import resolve_config
from hierfl.units import format_bytes
from tests.support.machines.ports import reserve_ports
from tests.support.nodes.harness import ENVIRONMENT, metrics

WAYS: dict[str, dict[str, Any]] = {
    "plain": {},
    "compress": {"compress": True},
    "votes": {"compress": True, "votes_per_round": 8},
}


def write_data(pictures: Path, data: Path, nodes: int, samples: int) -> None:
    """Give each node so many random pictures, and the server a few."""
    train = [array[: nodes * samples] for array in np.load(pictures / "train.npz").values()]
    make_data.write_partitions(train, [array[:10] for array in train], data, nodes, None, 1)


def make_topology(way: str, data: Path, rounds: int, nodes: int, ports: list[int]) -> Config:
    """Return the example's topology, with an edge at each port."""
    run_config = {"data": str(data), "num-server-rounds": rounds, "local-epochs": 1}
    app = {"path": str(EXAMPLE / "app"), "edge_mode": "relay", "run_config": run_config}
    edges = [
        {"name": f"edge-{index}", "address": f"127.0.0.1:{port}", "devices": nodes // len(ports)}
        for index, port in enumerate(ports)
    ]
    return resolve_config(make_config({"app": app | WAYS[way], "edges": edges}, None))


async def time_rounds(config: Config, round_trip_s: float = 0) -> float:
    """Run a topology; return the median seconds of its rounds after the first, which is watched."""
    async with AsyncExitStack() as stack:
        out = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (out / "config.yaml").write_text(config.to_yaml())
        command = [sys.executable, "-m", "benchmarks.common.wired_launch", str(out)]
        if round_trip_s:
            for name in config.tree.devices:
                wire = Wire(config.address_of(config.tree.parent_of(name)), round_trip_s / 2)
                command.append(f"{name}={await wire.open()}")
                stack.push_async_callback(wire.close)
        run = await asyncio.create_subprocess_exec(
            *command, env=ENVIRONMENT, stdout=subprocess.DEVNULL
        )
        if await run.wait():
            raise SystemExit(f"a run failed with exit code {run.returncode}")
        return float(np.median(np.diff([line["wall_s"] for line in metrics(out)])))


def compare_bytes(chosen: argparse.Namespace, data: Path) -> None:
    """Print the IP bytes of a device's link in ten rounds, both ways together."""
    write_data(chosen.out, data, DEVICES, 500)
    totals = {}
    for way in WAYS:
        with capture_packets() as packets:
            ports = reserve_ports(EDGES)
            asyncio.run(time_rounds(make_topology(way, data, 10, DEVICES, ports)))
        totals[way] = sum(sum(count_port_bytes(packets, port)) for port in ports) // DEVICES
        print(
            f"{way}: {format_bytes(totals[way])}, {totals[way] / totals['plain']:.2f}", flush=True
        )


def compare_times(chosen: argparse.Namespace, data: Path) -> None:
    """Print the seconds of a round, without and with a delay on the devices' links."""
    write_data(chosen.out, data, 2, 50_000 // DEVICES)

    def measure(way: str, round_trip_ms: int) -> float:
        config = make_topology(way, data, 4, 2, reserve_ports(1))
        return asyncio.run(time_rounds(config, round_trip_ms / 1000))

    for delay in (0, 50):
        turns = [(measure("compress", delay), measure("votes", delay)) for _ in range(chosen.turns)]
        alone, voting = map(median, zip(*turns, strict=True))
        ratios = format_ratios([second / first for first, second in turns])
        print(f"{delay} ms: compress {alone:.2f} s, votes {voting:.2f} s, {ratios}", flush=True)


def main() -> None:
    """Print the figures."""
    parts = {"bytes": compare_bytes, "time": compare_times}
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("parts", nargs="*", default=[*parts], help=", ".join(parts))
    parser.add_argument("--pictures", type=Path, help="a folder with train/CLASS and test/CLASS")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--out", type=Path, default=Path("runs/cifar10"))
    chosen = parser.parse_args()
    store_pictures(chosen.pictures, chosen.out)
    for name in chosen.parts:
        with tempfile.TemporaryDirectory() as folder:
            parts[name](chosen, Path(folder, "data"))


if __name__ == "__main__":
    main()
