"""Measures the peak memory of each role, and what a large model adds to it. Needs Linux.

    python -m benchmarks.resources.memory [--algorithms hier-signsgd ef-lion hier-sgd]

The cloud, one edge and two devices are started as on separate machines, so they share no memory.
An algorithm's row has multiples of the model's size: the peak with a large `mlp` on digits less
that with a tiny one, and in brackets what `hierfl plan` estimates.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.common.process_memory import read_peak_bytes
from hierfl.config import Role, load_config
from hierfl.planning.plan import make_plan, resolve_config
from hierfl.preflight.describe import build_configured_model
from hierfl.preflight.memory import estimate_model_memory
from hierfl.process.ports import PortReservations

CHILDREN_BY_ROLE: dict[Role, int] = {"device": 1, "edge": 2, "cloud": 1}
EDGES = "[{name: e, devices: [a, b]}]"
SHORT_RUN = ("algorithm.rounds=3", "algorithm.edge_steps=3")
TINY_MODEL = "model={mlp: {hidden: [8]}}"
LARGE_MODEL = "model={mlp: {hidden: [3000, 3000]}}"
POLL_S = 0.05


def measure_peak_bytes(overrides: Sequence[str]) -> dict[Role, int]:
    """Run the default topology with some changes; return the largest resident set of each role."""
    nodes: list[tuple[Role, list[str]]] = [
        ("cloud", ["--out", "run"]),
        ("edge", ["--name", "e"]),
        ("device", ["--name", "a"]),
        ("device", ["--name", "b"]),
    ]
    with tempfile.TemporaryDirectory() as folder, PortReservations() as ports, ExitStack() as stack:
        Path(folder, "topology.yaml").write_text(f"edges: {EDGES}\n")
        keys = ("cloud.address", "edges.0.address")
        addresses = [f"{key}={ports.reserve_port(key, '127.0.0.1:0')}" for key in keys]
        options = [f"--set={text}" for text in (*SHORT_RUN, *overrides, *addresses)]
        processes = []
        for role, arguments in nodes:
            command = [sys.executable, "-m", "hierfl", role, "topology.yaml", *arguments, *options]
            log = stack.enter_context(tempfile.TemporaryFile("w+"))
            process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
            stack.callback(process.kill)
            processes.append((role, process, log))
        peaks = dict.fromkeys(CHILDREN_BY_ROLE, 0)
        while processes:
            for role, process, log in [*processes]:
                if process.poll() is None:
                    peaks[role] = max(peaks[role], read_peak_bytes(process.pid))
                elif process.returncode:
                    log.seek(0)
                    sys.exit(f"the {role} has failed:\n{log.read()[-2000:]}")
                else:
                    processes.remove((role, process, log))
            time.sleep(POLL_S)
    return peaks


def estimate_copies(overrides: Sequence[str]) -> tuple[int, dict[Role, float]]:
    """Return the model's bytes, and the multiples of them that `hierfl plan` expects."""
    config = resolve_config(load_config(None, [f"edges={EDGES}", *SHORT_RUN, *overrides]))
    model = build_configured_model(config)
    plan = make_plan(config, model.layout, model.buffer_layout.d)
    size = 4 * model.layout.d
    return size, {
        role: estimate_model_memory(plan, role, children) / size
        for role, children in CHILDREN_BY_ROLE.items()
    }


def main() -> None:
    """Print a row for the demo, and one for each algorithm."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--algorithms", nargs="+", default=["hier-signsgd", "ef-lion", "ef-muon", "hier-sgd"]
    )
    names = parser.parse_args().algorithms
    changes = {name: ["data.dataset=digits", f"algorithm.name={name}"] for name in names}
    demo = measure_peak_bytes(["algorithm.name=hier-signsgd"])
    tiny = measure_peak_bytes([*changes[names[0]], TINY_MODEL])
    large = {name: measure_peak_bytes([*changes[name], LARGE_MODEL]) for name in names}

    print("", *CHILDREN_BY_ROLE, sep=" | ")
    for title, peaks in (("the demo", demo), ("a tiny model", tiny)):
        print(title, *(f"{peaks[role] / 1e6:.0f} MB" for role in CHILDREN_BY_ROLE), sep=" | ")
    for name in names:
        size, estimates = estimate_copies([*changes[name], LARGE_MODEL])
        cells = [
            f"{(large[name][role] - tiny[role]) / size:.1f} ({estimates[role]:.1f})"
            for role in CHILDREN_BY_ROLE
        ]
        print(f"{name}, {size / 1e6:.0f} MB", *cells, sep=" | ")


if __name__ == "__main__":
    main()
