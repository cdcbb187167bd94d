"""What the tests of boards share: interpreters, data, topologies, and a board in this process."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import Any

import numpy as np

from hierfl.clients.micro.client_modules import import_client_module
from hierfl.clients.micro.connection import BoardFailed
from hierfl.clients.micro.frames import BoardFrame, MessageKind
from hierfl.config import Config, make_config
from hierfl.planning.plan import resolve_config

hierfl_micro = import_client_module("hierfl_micro")
hierfl_board = import_client_module("hierfl_board")
hierfl_frames = import_client_module("hierfl_frames")

MICROPYTHON = os.environ.get("HIERFL_MICROPYTHON") or shutil.which("micropython") or ""
HAS_MICROPYTHON = os.path.isfile(MICROPYTHON)

CPYTHON_COMMAND = [os.environ.get("HIERFL_BOARD_PYTHON", sys.executable), "-S", "-I", "-u"]
MICROPYTHON_COMMAND = [MICROPYTHON, "-X", "heapsize=96K"]
BEST_COMMAND = MICROPYTHON_COMMAND if HAS_MICROPYTHON else CPYTHON_COMMAND


CLASSES = ("dry", "fine", "wet")

CSV_BY_TASK = {
    "classification": {"target": "state", "features": ["light", "air", "pressure", "fixed"]},
    "regression": {"target": ["growth", "air"], "features": ["light", "pressure", "fixed"]},
    "reconstruction": {"features": ["light", "air", "pressure", "fixed"]},
}


def write_rows(folder: Path, seed: int, count: int = 150) -> list[dict[str, Any]]:
    """Write a file with a large offset, a constant and an easy class; return its rows."""
    generator = np.random.default_rng(seed)
    rows = []
    for light, air, pressure in generator.normal(size=(count, 3)):
        rows.append(
            {
                "light": round(300 + 50 * light, 1),
                "state": CLASSES[int(np.digitize(light + air, [-0.6, 0.6]))],
                "air": round(air, 3),
                "pressure": round(101300 + 20 * pressure),
                "fixed": 0.3,
                "growth": round(1000 + 3 * light - pressure, 2),
            }
        )
    folder.mkdir(parents=True, exist_ok=True)
    lines = [",".join(rows[0]), *(",".join(map(str, row.values())) for row in rows)]
    (folder / "rows.csv").write_text("\n".join(lines) + "\n")
    return rows


def make_topology(root: Path, task: str = "classification", **keys: Any) -> dict[str, Any]:
    """Return the keys of a federation with the boards b-1 and b-2."""
    devices = ["b-1", "b-2"]
    return {
        "task": task,
        "model": {"autoencoder" if task == "reconstruction" else "mlp": {"hidden": [6, 3]}},
        "data": {
            "root": f"{root}/{{name}}",
            "dataset": {"csv": CSV_BY_TASK[task]},
            "partition": {"kind": "own"},
            "validation": 0.25,
        },
        "edges": [{"name": "shed", "devices": devices, "gateway": {"devices": devices}}],
        **keys,
    }


def make_board_config(root: Path, task: str = "classification", **keys: Any) -> Config:
    return resolve_config(make_config(make_topology(root, task, **keys)))


class BoardInProcess:
    """The client in the current folder, reached through frames as by a gateway."""

    def __init__(self, data: Path, rows: Any = None, **settings: Any) -> None:
        self._settings = {"name": "b-1", "federation": "demo", "token": "", "data": str(data)}
        self._settings |= settings
        self._rows = rows
        self.exchanges: list[tuple[bytes, bytes]] = []
        self.reboot()

    def reboot(self) -> None:
        self.client = hierfl_board.Board(self._settings, self._rows)

    def request(self, kind: MessageKind, body: bytes) -> bytes:
        sent = BoardFrame(kind, len(self.exchanges) + 1, body).to_bytes()
        number, sequence, body = hierfl_frames.parse_frame(sent)
        number, body = self.client.answer(number, body)
        received = hierfl_frames.make_frame(number, sequence, body)
        self.exchanges.append((sent, received))
        reply = BoardFrame.from_bytes(received)
        if reply.kind == MessageKind.ERROR:
            raise BoardFailed(reply.body.decode())
        return reply.body

    def read_samples(self, is_held_out: bool) -> np.ndarray:
        """Return the values of the samples on one side, [n, values]."""
        samples = self.client.samples
        with open("samples.bin", "rb") as file:
            positions = range(samples.counts[is_held_out])
            return np.float32([[*samples.read_values(file, is_held_out, at)] for at in positions])

    def count_requests(self, kind: MessageKind) -> int:
        return sum(sent[1] == kind for sent, _ in self.exchanges)


GESTURES = {"circle": 2, "shake": 8, "wave": 4}
"""The frequency of each gesture, in Hz."""


def write_gestures(folder: Path, pattern: str, seed: int, takes: int = 2) -> dict[Path, np.ndarray]:
    """Write recordings at 50 Hz, named after `pattern`; return each file's values, [200, 3]."""
    generator = np.random.default_rng(seed)
    times = np.arange(200)[:, None] * 20
    recordings = {}
    for name, hertz in GESTURES.items():
        for take in range(takes):
            angles = 2 * np.pi * hertz * times / 1000 + generator.uniform(0, 6, 3)
            values = (np.sin(angles) + generator.normal(0, 0.05, angles.shape)).round(3)
            file = folder / pattern.format(name=name, take=take)
            file.parent.mkdir(parents=True, exist_ok=True)
            table = np.hstack([times, values])
            np.savetxt(file, table, "%g", ",", header="time_ms,ax,ay,az", comments="")
            recordings[file] = values
    return recordings
