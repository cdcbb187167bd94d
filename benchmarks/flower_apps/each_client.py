"""Compares Flower alone with the same server and clients around `hierfl flower edge --each-client`.

Each site has a process with its clients, and an edge. Printed are the median round after the first
two, the CPU seconds per round by kind of process, the peak memory of the server and the edges, and
the bytes between the sites and the top edge.

    python -m benchmarks.flower_apps.each_client --clients 100 --train-seconds 0
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.common.process_memory import read_peak_bytes
from hierfl.process.ports import PortReservations, wait_until_listening
from tests.support.nodes.harness import ENVIRONMENT

SCRIPTS = Path(__file__).with_name("each_client_scripts.py")

WAYS = {"flower": [], "each-client": ["--each-client"], "one-bit": ["--each-client", "--one-bit"]}

BYTES_BY_UNIT = {"B": 1, "kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}


class Processes(ExitStack):
    """Named processes, whose output goes to the files NAME.out and NAME.log of `folder`."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self._ports = self.enter_context(PortReservations())
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._cpu_samples: dict[str, list[tuple[float, float]]] = defaultdict(list)

    def start(self, name: str, *arguments: object) -> None:
        """Start Python with some arguments."""
        command = [sys.executable, *map(str, arguments)]
        path = self.folder / name
        with path.with_suffix(".out").open("w") as out, path.with_suffix(".log").open("w") as log:
            process = subprocess.Popen(command, env=ENVIRONMENT, stdout=out, stderr=log)
        self.callback(self.enter_context(process).kill)
        self._running[name] = process

    def start_listener(self, name: str, program: list[object], *arguments: object) -> str:
        """Start a program whose next argument is its address; return that once it listens."""
        address = self._ports.reserve_port("", "127.0.0.1:0")
        self.start(name, *program, address, *arguments)
        wait_until_listening("127.0.0.1", int(address.rpartition(":")[2]))
        return address

    def wait(self) -> dict[str, int]:
        """Return each process's peak memory in MB, once all have ended without an error."""
        peaks = dict.fromkeys(self._running, 0)
        while self._running:
            time.sleep(0.2)
            for name, process in list(self._running.items()):
                peaks[name] = max(peaks[name], read_peak_bytes(process.pid) // 10**6)
                self._cpu_samples[name].append((time.monotonic(), read_cpu_seconds(process.pid)))
                if process.poll():
                    sys.exit((self.folder / f"{name}.log").read_text())
                if process.returncode == 0:
                    del self._running[name]
        return peaks

    def count_cpu_seconds(self, start: float, end: float) -> dict[str, float]:
        """Return what each kind of process has used between two times within `wait`."""
        seconds = defaultdict[str, float](float)
        for name, samples in self._cpu_samples.items():
            before, after = np.interp([start, end], *np.transpose(samples))
            seconds[name.partition("-")[0]] += after - before
        return seconds


def read_cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def parse_bytes(text: str) -> float:
    """Return the bytes of a size in hierfl's log, such as `10.4 kB`."""
    number, unit = text.split()
    return float(number) * BYTES_BY_UNIT[unit]


def describe_site_links(log: str) -> str:
    """Return the bytes between the top edge and all sites, from the top edge's log.

    The log rounds each link's bytes, so the sums have about three digits.

    >>> describe_site_links("the link to edge-1 at h carried 2.3 MB (300 kB down, 2.0 MB up)")
    '0.3 MB to the sites, 2.0 MB from them'
    """
    links = re.findall(r"the link to edge\S* at \S+ carried .*? \((.+?) down, (.+?) up\)", log)
    assert links, f"the top edge names no link to a site:\n{log}"
    down, up = (sum(map(parse_bytes, sizes)) / 1e6 for sizes in zip(*links, strict=True))
    return f"{down:,.1f} MB to the sites, {up:,.1f} MB from them"


def measure_way(options: list[str], chosen: argparse.Namespace) -> str:
    """Run one federation, with edges if there are options for them; return its line."""
    edge: list[object] = ["-m", "hierfl", "flower", "edge", "--listen"]
    per_site = chosen.clients // chosen.edges
    sizes = per_site * chosen.edges, chosen.parameters, chosen.rounds, chosen.workers
    with Processes() as processes:
        top = processes.start_listener("server", [SCRIPTS, "server"], *sizes)
        if options:
            top = processes.start_listener("top", edge, "--server", top, *options)
        for site in range(chosen.edges):
            address = top
            if options:
                address = processes.start_listener(f"site-{site}", edge, "--server", top)
            work = site * per_site, per_site, chosen.train_seconds
            processes.start(f"clients-{site}", SCRIPTS, "clients", address, *work)
        peaks = processes.wait()
        ends = json.loads((processes.folder / "server.out").read_text())
        seconds = median(after - before for before, after in pairwise(ends[2:]))
        used = processes.count_cpu_seconds(ends[2], ends[-1])
        cpu = ", ".join(f"{kind} {total / len(ends[3:]):.2f}" for kind, total in used.items())
        line = f"round {seconds:.2f} s (CPU: {cpu}), server {peaks['server']} MB"
        if not options:
            return line
        traffic = describe_site_links((processes.folder / "top.log").read_text())
        return f"{line}, top edge {peaks['top']} MB, a site's edge {peaks['site-0']} MB; {traffic}"


def main() -> None:
    """Print a line for each way."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--edges", type=int, default=10)
    parser.add_argument("--parameters", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--workers", type=int, default=6, help="Flower's default: the cores + 4")
    parser.add_argument("--train-seconds", type=float, default=0.0)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    chosen = parser.parse_args()
    for way in chosen.ways:
        print(f"{way}: {measure_way(WAYS[way], chosen)}", flush=True)


if __name__ == "__main__":
    main()
