"""Compares a round trip of 100,000 float32 values with 2 children: hierfl, Flower and NVFlare.

All run in separate processes on this machine, one after the other: `hierfl flower run`; Flower's
Deployment Runtime (a SuperLink and two SuperNodes, with a polling interval of 0.01 s); Flower's
deprecated `start_server`; and NVFlare's simulator with client processes. Nodes return the model
unchanged. The time of a round is that between the ends of two rounds; the first is left out.

    python -m benchmarks.flower_apps.peers --nvflare build/peers/nvflare/bin/python
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median

from tests.support.flower.superlink import flower, tool
from tests.support.machines.ports import reserve_ports
from tests.support.nodes.harness import ENVIRONMENT
from tests.support.waiting.events import wait_for_port

HERE = Path(__file__).parent
APP = HERE / "round_trip_app"
LIMIT_S = 600
PARAMETERS = 100_000
POLL = {"FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.01"}


def main() -> None:
    """Print a line per peer."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nvflare", type=Path, help="the Python of an environment with NVFlare")
    chosen = parser.parse_args()
    peers: dict[str, Callable[[Path], list[float]]] = {
        "hierfl flower run": hierfl,
        "Flower's Deployment Runtime": runtime,
        "Flower's start_server": start_server,
    }
    if chosen.nvflare:
        python = chosen.nvflare.absolute()
        peers["NVFlare's simulator"] = lambda folder: nvflare(folder, python)
    print(f"load average {os.getloadavg()[0]:.1f}")
    for name, measure in peers.items():
        with tempfile.TemporaryDirectory(prefix="peers-") as folder:
            ends = measure(Path(folder))
        rounds = milliseconds(ends)
        print(
            f"{name:30} {median(rounds):10.1f} ms ({min(rounds):.1f} to {max(rounds):.1f}, "
            f"{len(rounds)} rounds)",
            flush=True,
        )


def milliseconds(ends: list[float]) -> list[float]:
    """Return how long each round took, without the first."""
    return [1000 * (end - begin) for begin, end in pairwise(ends)][1:]


def hierfl(
    folder: Path, nodes: int = 2, parameters: int = PARAMETERS, rounds: int = 100
) -> list[float]:
    """Measure `hierfl flower run`."""
    command = [tool("hierfl"), "flower", "run", str(APP), "--nodes", str(nodes)]
    config = f"{app_config(folder, rounds)} parameters={parameters}"
    return run_to_end([*command, "--run-config", config], folder)


def runtime(folder: Path) -> list[float]:
    """Measure Flower's Deployment Runtime."""
    os.environ.update(POLL)
    ENVIRONMENT.update(POLL)
    with flower(folder, 2) as environment:
        command = [tool("flwr"), "run", str(APP), "here", "--stream"]
        return run_to_end([*command, "--run-config", app_config(folder, 6)], folder, environment)


def start_server(
    folder: Path, nodes: int = 2, parameters: int = PARAMETERS, rounds: int = 100
) -> list[float]:
    """Measure Flower's deprecated `start_server`, with one stream per client."""
    (port,) = reserve_ports(1)
    address = f"127.0.0.1:{port}"
    script = str(HERE / "peer_flower_old.py")
    with ExitStack() as running:

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            process = subprocess.Popen(
                [sys.executable, script, *arguments],
                env=ENVIRONMENT,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            running.callback(process.wait)
            running.callback(process.kill)
            return process

        server = start(
            "server", address, *map(str, (rounds, results_file(folder), nodes, parameters))
        )
        wait_for_port(port)  # clients do not retry
        for _ in range(nodes):
            start("client", address)
        server.wait(LIMIT_S)
    return _ends(folder, "start_server")


def nvflare(folder: Path, python: Path) -> list[float]:
    """Measure NVFlare's simulator."""
    script = HERE / "peer_nvflare.py"
    return run_to_end(
        [str(python), str(script), "20", results_file(folder), str(folder / "work")], folder
    )


def app_config(folder: Path, rounds: int) -> str:
    """Return the run config of `APP`."""
    return f'rounds={rounds} results="{results_file(folder)}"'


def results_file(folder: Path) -> str:
    """Return the file to which a peer writes the end times of its rounds."""
    return str(folder / "results.json")


def run_to_end(
    command: list[str], folder: Path, environment: dict[str, str] | None = None
) -> list[float]:
    """Run a command; return the end times of the rounds in seconds."""
    done = subprocess.run(
        command,
        cwd=folder,
        env=environment or ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        stdin=subprocess.DEVNULL,
    )
    return _ends(folder, f"{command[0]} failed:\n{(done.stdout + done.stderr)[-2000:]}")


def _ends(folder: Path, reason: str) -> list[float]:
    """Return the end times of the rounds in seconds."""
    if not Path(results_file(folder)).exists():
        raise SystemExit(f"there are no results: {reason}")
    ends: list[float] = json.loads(Path(results_file(folder)).read_text())
    return ends


if __name__ == "__main__":
    main()
