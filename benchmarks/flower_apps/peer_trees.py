"""Compares a tree of processes on this machine: hierfl's edges, and NVFlare's relays.

Each of 6 edges or relays has the same number of clients. A round sends 100,000 float32 values to
all clients, which return them unchanged. Printed are the time from the start of the first process
to the end of the first round, the median round, and the largest proportional set size of all
processes.

    python -m benchmarks.flower_apps.peer_trees --nvflare build/peers/nvflare/bin/python --clients 4
"""

from __future__ import annotations

import argparse
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.common.process_memory import pss_of_commands
from benchmarks.flower_apps.peers import APP, HERE, app_config, results_file, run_to_end
from tests.support.flower.superlink import tool

RELAYS = 6
ROUNDS = 11
COMMANDS = {"hierfl": "hierfl ", "nvflare": "nvflare.private"}
"""What the commands of each framework's processes contain."""


def main() -> None:
    """Print a line per framework."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nvflare", type=Path, help="the Python of an environment with NVFlare")
    parser.add_argument("--clients", type=int, default=4, help="of each relay; for NVFlare 2 to 9")
    chosen = parser.parse_args()
    for name, part in COMMANDS.items():
        if name == "nvflare" and not chosen.nvflare:
            continue
        with tempfile.TemporaryDirectory(prefix="trees-") as place:
            folder = Path(place)
            if name == "hierfl":
                nodes = ["--edges", str(RELAYS), "--nodes", str(RELAYS * chosen.clients)]
                command = [tool("hierfl"), "flower", "run", str(APP), *nodes]
                command += ["--run-config", app_config(folder, ROUNDS)]
            else:
                python = str(chosen.nvflare.absolute())
                script = HERE / "peer_nvflare_tree.py"
                numbers = map(str, (RELAYS, chosen.clients, ROUNDS))
                command = [python, str(script), *numbers, results_file(folder), str(folder)]
            began = time.monotonic()
            with largest_memory(part) as max_pss:
                ends = run_to_end(command, folder)
        rounds = [1000 * (b - a) for a, b in pairwise(ends)][1:]
        print(
            f"{name:10} {ends[1] - began:8.1f} s {median(rounds):8.0f} ms ({min(rounds):.0f} to "
            f"{max(rounds):.0f}) {max_pss[0] / 2**30:8.1f} GB",
            flush=True,
        )


@contextmanager
def largest_memory(part: str) -> Iterator[list[int]]:
    """Measure the memory of all processes whose command contains a text, in bytes."""
    max_pss = [0]
    over = threading.Event()

    def watch() -> None:
        while not over.wait(1):
            max_pss[0] = max(max_pss[0], pss_of_commands(part))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield max_pss
    finally:
        over.set()
        watcher.join()


if __name__ == "__main__":
    main()
