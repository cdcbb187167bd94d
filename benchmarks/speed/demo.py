"""Compares the speed and memory of the demo and of the same gradients without a federation.

The default federation has 2 edges with 3 devices each, the model `cnn`, batch size 64, and
Fashion-MNIST, and is evaluated after each round. Before it runs, as many processes compute as many
gradients on the same data without communication: first alone, then with a process that evaluates as
often as the cloud does.

    python -m benchmarks.speed.demo
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import numpy as np

from benchmarks.common.process_memory import read_peak_bytes
from hierfl.config import Config, load_config
from hierfl.planning.plan import resolve_config
from hierfl.preflight.memory import BYTES_PER_MIB

ROUNDS = 20
DEMO_SETS = ["algorithm.name=hier-signsgd", f"algorithm.rounds={ROUNDS}"]
EVALUATION = "evaluation"
ENVIRONMENT = {**os.environ, "FLWR_TELEMETRY_ENABLED": "0", "OMP_NUM_THREADS": "1"}


def federation(out: Path) -> tuple[float, list[float]]:
    """Return steps per second, and the peak memory of each device process in MB."""
    command = [sys.executable, "-m", "hierfl", "run", "--out", str(out)]
    run = subprocess.Popen(
        [*command, *(f"--set={text}" for text in DEMO_SETS)],
        stdout=subprocess.PIPE,
        text=True,
        env=ENVIRONMENT,
    )
    assert run.stdout is not None
    peaks: list[float] = []
    for line in run.stdout:
        if line.startswith("round") and f"{ROUNDS - 1}/{ROUNDS}" in line:
            peaks = [read_peak_bytes(pid) / BYTES_PER_MIB for pid in devices_of(out)]
    if run.wait() != 0:
        raise SystemExit("the federation failed")
    return float(json.loads((out / "summary.json").read_text())["steps_per_s"]), peaks


def devices_of(out: Path) -> list[int]:
    """Return the process ids of the run's devices."""
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        with suppress(OSError):  # the process has ended
            if (entry / "cmdline").read_bytes().startswith(f"hierfl device {out}/".encode()):
                found.append(int(entry.name))
    return found


def alone(*more: str) -> tuple[float, list[float]]:
    """Return the same values for processes that only compute gradients, or also evaluate."""
    config = settings()
    names = [name for devices in config.tree.clusters.values() for name in devices]
    workers = [
        subprocess.Popen(
            [sys.executable, "-m", "benchmarks.speed.demo", name],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=ENVIRONMENT,
        )
        for name in [*names, *more]
    ]
    for worker in workers:
        assert worker.stdout is not None
        worker.stdout.readline()
    begin = time.perf_counter()
    for worker in workers:
        assert worker.stdin is not None
        worker.stdin.write("go\n")
        worker.stdin.flush()
    peaks = [float(worker.communicate()[0]) for worker in workers]
    seconds = time.perf_counter() - begin
    return ROUNDS * config.algorithm.edge_steps / seconds, peaks


def worker(name: str) -> None:
    """Do the computations of a device, or of the cloud, for all rounds; print the peak memory."""
    from hierfl.learning.runtime.torch_settings import configure_torch

    configure_torch()
    from hierfl.algorithms.base import Step
    from hierfl.learning.training.evaluation import choose_evaluation_batch_size, evaluate_model
    from hierfl.learning.training.node_data import load_node_data, require_facts
    from hierfl.learning.training.setup import make_trainer, prepare_evaluation_samples

    config = settings()
    data = load_node_data(config)
    first = next(iter(config.tree.clusters.values()))[0]
    trainer = make_trainer(config, first if name == EVALUATION else name, data, require_facts(data))
    test = prepare_evaluation_samples(config, data, require_facts(data))
    assert test is not None
    print("ready", flush=True)
    sys.stdin.readline()
    for round_ in range(1, ROUNDS + 1):
        if name == EVALUATION:
            evaluate_model(
                trainer.task, trainer.model, test, choose_evaluation_batch_size(trainer.batch_size)
            )
            continue
        for step in range(1, config.algorithm.edge_steps + 1):
            at = Step(config.seed, name, round_, step, np.float32(0))
            trainer.compute_gradient(at.draw("minibatch"))
    print(read_peak_bytes(os.getpid()) / BYTES_PER_MIB)


def settings() -> Config:
    """Return the demo's configuration."""
    return resolve_config(load_config(None, DEMO_SETS))


def main() -> None:
    """Print the comparison."""
    gradients, alone_mb = alone()
    evaluated, _ = alone(EVALUATION)
    with tempfile.TemporaryDirectory() as folder:
        pace, device_mb = federation(Path(folder) / "run")
    print(f"steps/s: federation {pace:.1f}")
    for what, other in (("gradients alone", gradients), ("with as many evaluations", evaluated)):
        print(f"         {what} {other:.1f}, ratio {pace / other:.2f}")
    print(
        f"peak memory of a device, MB: {max(device_mb):.0f}, gradients alone {max(alone_mb):.0f}, "
        f"difference {max(device_mb) - max(alone_mb):.0f}"
    )


if __name__ == "__main__":
    if len(sys.argv) > 1:
        worker(sys.argv[1])
    else:
        main()
