"""The client of boards on digits: its time per step, its memory, and the accuracy that it reaches.

    python -m benchmarks.resources.boards speed [MICROPYTHON] [CPYTHON]
    python -m benchmarks.resources.boards heap [MICROPYTHON]
    python -m benchmarks.resources.boards accuracy

It needs Linux and the extra `digits`. Times are the client's CPU time; with cmake, `speed` also
builds the C library, which needs mbedTLS. `heap` needs `mpy-cross` beside MicroPython.

A build with 32 bits and single precision, as on boards, is made in `ports/unix`
of MicroPython's source, with Debian's gcc-multilib:

    make CFLAGS_EXTRA="-m32 -msse2 -mfpmath=sse -DMICROPY_FLOAT_IMPL=MICROPY_FLOAT_IMPL_FLOAT" \\
      LDFLAGS_EXTRA=-m32 MICROPY_PY_SSL=0 MICROPY_PY_FFI=0 MICROPY_PY_BTREE=0 MICROPY_VFS_FAT=0 \\
      MICROPY_VFS_LFS1=0 MICROPY_VFS_LFS2=0 FROZEN_MANIFEST=
"""

from __future__ import annotations

import json
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.datasets import load_digits

import hierfl
from hierfl.algorithms.base import Step
from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.clients.micro.connection import BoardLost, TcpConnection
from hierfl.clients.micro.frames import BaseSource
from hierfl.clients.micro.trainer import BoardTrainer
from hierfl.config import make_config
from hierfl.numerics.signs import apply_sign_step
from hierfl.planning.boards import estimate_heap_bytes, make_layout
from hierfl.tls.authority import make_certificates

DEVICES = [f"b-{i}" for i in range(5)]
ALGORITHMS = ("hier-signsgd", "ef-lion")
C_COMMAND = ["build/board"]


def write_digits(
    root: Path, devices: Sequence[str], rows: int | None = None, pixels: int = 64
) -> None:
    """Divide the first rows and pixels of digits among the folders of some devices."""
    digits = load_digits()
    table = np.column_stack([digits.data[:, :pixels], digits.target])[:rows]
    header = ",".join([*(f"p{i:02}" for i in range(pixels)), "digit"])
    for i, name in enumerate(devices):
        (root / name).mkdir(parents=True, exist_ok=True)
        part = table[i :: len(devices)]
        np.savetxt(root / name / "digits.csv", part, "%d", ",", header=header, comments="")


def make_keys(root: Path, algorithm: str, hidden: int = 16, **edge: Any) -> dict[str, Any]:
    """Return a topology with one edge, which has these keys besides its devices."""
    return {
        "model": {"mlp": {"hidden": [hidden]}},
        "data": {
            "root": f"{root}/{{name}}",
            "dataset": {"csv": {"target": "digit"}},
            "partition": {"kind": "own"},
            "validation": 0.2,
        },
        "algorithm": {"name": algorithm, "lr": 0.01, "batch_size": 16, "rounds": 20},
        "evaluate": {"every": 20},
        "edges": [{"name": "edge", "devices": DEVICES, **edge}],
    }


@contextmanager
def start_board(
    root: Path, command: Sequence[str], algorithm: str, hidden: int, tls: bool = False
) -> Iterator[tuple[int, BoardTrainer]]:
    """Start a client, and yield its process id and its trainer at the start of a round.

    Raises:
        BoardLost: if the client fails, as for lack of memory.
    """
    with socket.create_server(("127.0.0.1", 0)) as server:
        gateway = {"address": f"127.0.0.1:{server.getsockname()[1]}", "devices": DEVICES}
        keys = make_keys(root, algorithm, hidden, gateway=gateway)
        config = make_config(keys | {"security": {"certs": f"{root}/certs" if tls else None}})
        make_certificates(config, root / "certs")
        folder = root / "board"
        is_c = command == C_COMMAND
        options = BoardOptions(language="c" if is_c else "python")
        write_board_folder(config, DEVICES[0], folder, options)
        if is_c:
            for arguments in (["-B", "build"], ["--build", "build"]):
                subprocess.run(["cmake", *arguments], cwd=folder, check=True, capture_output=True)
        else:
            command = [*command, "main.py"]
        if compiler := next((word for word in command if word.endswith("mpy-cross")), None):
            command = [word for word in command if word != compiler]
            for file in folder.glob("hierfl_*.py"):
                subprocess.run([compiler, file.name], cwd=folder, check=True)
                file.unlink()
        quiet = subprocess.DEVNULL
        with subprocess.Popen(command, cwd=folder, stdout=quiet, stderr=quiet) as board_process:
            try:
                connected = accept_board(server, board_process)
                if tls:
                    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
                    context.load_cert_chain(root / "certs/edge.crt", root / "certs/edge.key")
                    context.load_verify_locations(root / "certs/ca.crt")
                    context.verify_mode = ssl.CERT_REQUIRED
                    connected = context.wrap_socket(connected, server_side=True)
                with closing(TcpConnection(connected)) as connection:
                    request = partial(connection.request, timeout=300)
                    data = summarize_board_data(config, request)
                    trainer = BoardTrainer(config, request, data.facts, data)
                    weights = trainer.model.weights
                    weights[:] = np.random.default_rng(0).normal(0, 0.1, weights.size)
                    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
                    yield board_process.pid, trainer
            finally:
                board_process.kill()
                shutil.rmtree(folder)


def accept_board(server: socket.socket, client: subprocess.Popen[bytes]) -> socket.socket:
    server.settimeout(0.1)
    while client.poll() is None:
        try:
            return server.accept()[0]
        except TimeoutError:
            continue
    raise BoardLost("it has ended")


def take_steps(trainer: BoardTrainer, steps: int) -> None:
    """Let a board descend along its own signs."""
    weights = trainer.model.weights
    for step in range(1, steps + 1):
        at = Step(1, DEVICES[0], 1, step, np.float32(0.01))
        ballot = trainer.compute_ballot(at)
        assert ballot is not None
        signs = ballot[0][-((weights.size + 7) // 8) :]
        apply_sign_step(weights, signs, at.lr)
        trainer.queue_decision(signs, at)


def read_cpu_s(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def find_min_heap_kib(root: Path, command: Sequence[str], hidden: int) -> int:
    """Return the smallest heap with which MicroPython gets through all kinds of requests."""
    too_small = 16
    enough = 272
    while enough - too_small > 2:
        size = (too_small + enough) // 2
        try:
            limited = [*command, "-X", f"heapsize={size}K"]
            with start_board(root, limited, "ef-lion", hidden) as (_, trainer):
                take_steps(trainer, 2)
                trainer.evaluate("loss")
                trainer.store_model()
            enough = size
        except BoardLost:
            too_small = size
    return enough


def measure_speed(root: Path, micropython: str, cpython: str) -> None:
    write_digits(root, DEVICES[:1], 100)
    commands = {
        "MicroPython": [micropython, "-X", "heapsize=128K"],
        "CPython": [cpython, "-S", "-I"],
    }
    if shutil.which("cmake"):
        commands["C"] = C_COMMAND
    for name, command in commands.items():
        for algorithm in ALGORITHMS:
            with start_board(root, command, algorithm, 16, tls=True) as (pid, trainer):
                before = read_cpu_s(pid)
                take_steps(trainer, 30)
                milliseconds = 1000 * (read_cpu_s(pid) - before) / 30
                peak = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
            print(
                f"{name}, {algorithm}: {milliseconds:.2f} ms a step, {peak} KiB with TLS",
                flush=True,
            )


def measure_heap(root: Path, micropython: str) -> None:
    compiled = [micropython, str(Path(micropython).with_name("mpy-cross"))]
    for pixels, hidden, rows, command in (
        (4, 2, 100, [micropython]),
        (64, 16, 100, [micropython]),
        (64, 16, 100, compiled),
        (64, 16, 500, compiled),
        (64, 128, 100, [micropython]),
    ):
        write_digits(root, DEVICES[:1], rows, pixels)
        sizes = [pixels, hidden, 10]
        print(
            f"{make_layout(sizes).d} parameters, {rows} rows"
            f"{', compiled before' if command is compiled else ''}: "
            f"{find_min_heap_kib(root, command, hidden) * 1.024:.0f} kB of heap; "
            f"validate says {estimate_heap_bytes(sizes, 10) / 1000:.0f}",
            flush=True,
        )


def measure_accuracy(root: Path) -> None:
    write_digits(root, DEVICES)
    for algorithm in ALGORITHMS:
        kinds = {
            "boards": make_keys(root, algorithm, gateway={"devices": DEVICES}),
            "PyTorch": make_keys(root, algorithm) | {"runtime": "memory"},
        }
        for kind, keys in kinds.items():
            accuracies = []
            for seed in (1, 2, 3):
                out = root / f"{algorithm}-{kind}-{seed}"
                hierfl.run(keys | {"seed": seed}, out=out, progress=False)
                last_round = (out / "metrics.jsonl").read_text().splitlines()[-1]
                accuracies.append(100 * json.loads(last_round)["accuracy"])
            listed_accuracies = ", ".join(f"{value:.1f}" for value in accuracies)
            print(
                f"{algorithm}, {kind}: {np.mean(accuracies):.1f}% ({listed_accuracies})", flush=True
            )


def main(what: str = "", micropython: str = "micropython", cpython: str = sys.executable) -> None:
    micropython = shutil.which(micropython) or micropython
    with tempfile.TemporaryDirectory() as folder:
        if what == "accuracy":
            measure_accuracy(Path(folder))
        elif what == "heap":
            measure_heap(Path(folder), micropython)
        elif what == "speed":
            measure_speed(Path(folder), micropython, cpython)
        else:
            sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])
