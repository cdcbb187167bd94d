"""The step of an optimizer that votes, on the CNN of `benchmarks.speed.device_speed`.

    python -m benchmarks.flower_compression.vote_speed [lone] [links] [--turns 5]

`lone` compares one node on the loopback interface with its plain optimizer. `links` compares two
nodes on links of 10 Mbit/s with `DistributedDataParallel`, and needs root and iproute2. The ways
run in turn, and each figure is a median. It needs Linux and idle cores.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.speed.device_speed import ENVIRONMENT
from benchmarks.speed.plain_cnn import build
from hierfl.config import make_config
from hierfl.deploy.testbed.build import build_testbed
from hierfl.deploy.testbed.topology import UPLINK_INTERFACE, NetnsLayout

TIMEOUT_S = 600
ONE_THREAD = {"OMP_NUM_THREADS": "1"}

FREED_AT_ONCE = {"MALLOC_MMAP_THRESHOLD_": "65536"}
"""With this, the resident memory is what is in use, and not what glibc happens to keep."""

TESTBED = {
    "edges": [{"name": "edge", "devices": ["node-0", "node-1"]}],
    "links": {"device": {"up": "10mbit", "down": "10mbit"}},
}


def measure_node(
    way: str, steps: int, variables: Mapping[str, str], testbed: NetnsLayout | None = None
) -> tuple[float, float]:
    """Return the first node's seconds per step, and its peak memory in bytes."""
    nodes = 2 if testbed else 1
    with ExitStack() as stack:

        def start(name: str, role: str, address: str, rank: int = 0) -> subprocess.Popen[str]:
            line = ["ip", "netns", "exec", testbed.namespaces[name]] if testbed else []
            line += [sys.executable, "-m", "benchmarks.flower_compression.vote_node", role, address]
            line += map(str, (rank, nodes, steps))
            environment = {**ENVIRONMENT, **variables}
            process = subprocess.Popen(line, stdout=subprocess.PIPE, text=True, env=environment)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        if way in ("ddp", "powersgd"):
            address = Path(stack.enter_context(tempfile.TemporaryDirectory()), "store").as_uri()
        else:
            listen = [*testbed.listen_addresses.values()][1] if testbed else "127.0.0.1:0"
            output = start("edge", "parent", listen).stdout
            assert output is not None
            address = output.readline().strip()
        processes = [start(f"node-{rank}", way, address, rank) for rank in range(nodes)]
        outputs = [process.communicate(timeout=TIMEOUT_S)[0] for process in processes]
    seconds, peak = map(float, outputs[0].split()[-2:])
    return seconds, peak


def format_ratios(ratios: list[float]) -> str:
    """Return the median and the range."""
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def compare_lone_node(turns: int) -> None:
    """Print the time and the memory of one node, beside SGD with momentum."""
    ways = ("plain", "vote", "signsgd")
    print("| | threads | ms | plain, ms | ratio (range) |\n| --- | --- | --- | --- | --- |")
    for threads, variables in (("1", ONE_THREAD), ("all", {})):
        times = [{way: measure_node(way, 60, variables)[0] for way in ways} for _ in range(turns)]
        for way in ways[1:]:
            own, plain = (
                1e3 * median(turn[timed_way] for turn in times) for timed_way in (way, "plain")
            )
            ratios = format_ratios([turn[way] / turn["plain"] for turn in times])
            print(f"| {way} | {threads} | {own:.0f} | {plain:.0f} | {ratios} |", flush=True)
    model_bytes = sum(parameter.nbytes for parameter in build().parameters())
    peaks = {way: measure_node(way, 20, FREED_AT_ONCE)[1] for way in ways}
    for way in ways[1:]:
        print(f"{way}: {(peaks[way] - peaks['plain']) / model_bytes:.2f} more copies of the model")


def compare_on_links(turns: int) -> None:
    """Print the time of two nodes, beside PyTorch's all-reduce between them."""
    steps = {"ddp": 4, "powersgd": 30, "vote": 30, "signsgd": 30}
    variables = ONE_THREAD | {"GLOO_SOCKET_IFNAME": UPLINK_INTERFACE}
    config = make_config(TESTBED, None)
    with tempfile.TemporaryDirectory() as folder, build_testbed(config, Path(folder)) as testbed:
        times = [
            {way: measure_node(way, count, variables, testbed)[0] for way, count in steps.items()}
            for _ in range(turns)
        ]
    print("| | ms | times as fast as ddp (range) |\n| --- | --- | --- |")
    for way in steps:
        ratios = format_ratios([turn["ddp"] / turn[way] for turn in times])
        print(f"| {way} | {1e3 * median(turn[way] for turn in times):.0f} | {ratios} |")


def main() -> None:
    """Print the tables."""
    parts = {"lone": compare_lone_node, "links": compare_on_links}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=[*parts], help=", ".join(parts))
    parser.add_argument("--turns", type=int, default=5)
    arguments = parser.parse_args()
    for name in arguments.parts:
        parts[name](arguments.turns)


if __name__ == "__main__":
    main()
