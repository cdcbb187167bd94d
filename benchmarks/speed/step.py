"""Compares a step of an edge with a bare gRPC echo of the same number of bytes.

The edge makes real decisions on 100,000 parameters (vote, random ties, tally); its devices answer
immediately without training. The echo sends the same number of bytes to the same number of children
over `grpc.aio`, and waits for the replies. The two run in turn, in one process and event loop.

A second table shows the edge's cost per device, with more devices than processes: its CPU
time, including gRPC's threads, and its memory.

    python -m benchmarks.speed.step
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
from contextlib import closing

from benchmarks.speed.benched_edge import PARAMETERS, SIZE, BenchedEdge, answer
from benchmarks.speed.echo import Echo, echo_children
from hierfl.deploy.loadtest.meter import read_rss_bytes
from hierfl.link.loop import LinkLoop

MODULE = "benchmarks.speed.step"
TURNS = 8
STEPS = 50
"""The number of turns of each of the two, the first for warming up, and the steps of a turn."""

MANY = (10, 100, 500, 1000)
HOSTS = 2
"""The number of processes for these devices."""

REQUESTS = 20_000
"""The minimum number of requests that is measured for each number of devices."""


def beside_echo(devices: int) -> tuple[list[float], list[float]]:
    """Return the milliseconds of each exchange of the echo and of each step of the edge."""
    echoes: list[float] = []
    steps: list[float] = []
    with (
        LinkLoop() as loop,
        closing(Echo(loop, devices, devices, MODULE)) as echo,
        closing(BenchedEdge(loop, devices, devices, STEPS + 1, MODULE)) as edge,
    ):
        for turn in range(TURNS):
            (exchanged, _), (stepped, _) = echo.exchange(STEPS), edge.round()
            if turn:
                echoes += exchanged
                steps += stepped
    return [1000 * s for s in echoes], [1000 * s for s in steps]


def spent(devices: int) -> dict[str, float]:
    """Return the costs of an edge with a number of devices.

    Returns:
        step, echo: the median milliseconds of a step and of an exchange of the echo; cpu, echo_cpu:
        this process's milliseconds of CPU time per device in each of them; memory: its
        resident bytes before the echo starts.
    """
    turns = max(1, REQUESTS // (STEPS * devices))
    with LinkLoop() as loop:
        edge = BenchedEdge(loop, devices, HOSTS, STEPS + 1, MODULE)
        edge.round()
        memory = read_rss_bytes()
        echo = Echo(loop, devices, HOSTS, MODULE)
        echo.exchange(1)
        pairs = [(edge.round(), echo.exchange(STEPS)) for _ in range(turns)]
        edge.close()
        echo.close()

    def per_device(cpu_seconds: list[float]) -> float:
        return 1000 * statistics.median(cpu_seconds) / (STEPS * devices)

    return {
        "step": 1000 * statistics.median(s for (steps, _), _ in pairs for s in steps),
        "echo": 1000 * statistics.median(s for _, (exchanges, _) in pairs for s in exchanges),
        "cpu": per_device([cpu_seconds for (_, cpu_seconds), _ in pairs]),
        "echo_cpu": per_device([cpu_seconds for _, (_, cpu_seconds) in pairs]),
        "memory": memory,
    }


def main() -> None:
    """Print the two tables."""
    print(f"{PARAMETERS} parameters, {SIZE} bytes each way, {(TURNS - 1) * STEPS} steps; ms")
    print("devices  echo median  echo p95  edge median  edge p95  edge/echo")
    for devices in (2, 10, 20):
        times_ms = []
        for ms in map(sorted, beside_echo(devices)):
            times_ms += [statistics.median(ms), ms[int(0.95 * len(ms))]]
        ratio = times_ms[2] / times_ms[0]
        print(
            f"{devices:7}  {times_ms[0]:11.2f}  {times_ms[1]:8.2f}  {times_ms[2]:11.2f}  "
            f"{times_ms[3]:8.2f}  {ratio:9.2f}",
            flush=True,
        )
    print(f"\n{HOSTS} processes run the devices; ms; CPU time of the edge's process")
    print("devices  step  echo  step/echo        CPU, per device  echo's  memory, MB")
    memory = {}
    for devices in MANY:
        command = [sys.executable, "-m", MODULE, "spent", str(devices)]
        it = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
        memory[devices] = it["memory"]
        print(
            f"{devices:7}  {it['step']:4.0f}  {it['echo']:4.0f}  {it['step'] / it['echo']:9.2f}  "
            f"{it['cpu']:21.3f}  {it['echo_cpu']:6.3f}  {it['memory'] / 1e6:10.1f}",
            flush=True,
        )
    few = min(MANY)
    many = max(MANY)
    bytes_per_device = (memory[many] - memory[few]) / (many - few)
    print(
        f"memory per device, from {few} to {many}: {bytes_per_device / 1000:.0f} KB, "
        f"of which a ballot is {SIZE / 1000:.1f}"
    )


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["devices", address, *names]:
            answer(address, names)
        case ["echo", address, children]:
            echo_children(address, int(children))
        case ["spent", devices]:
            print(json.dumps(spent(int(devices))))
        case _:
            main()
