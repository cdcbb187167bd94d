"""Builds the C library for tests, and records what a gateway asks of a board."""

from __future__ import annotations

import os
import shutil
import subprocess
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from hierfl.algorithms.base import Step
from hierfl.clients.micro.board_data import BoardData, summarize_board_data
from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.clients.micro.c_folder import LIBRARY_FOLDER
from hierfl.clients.micro.frames import BaseSource, BoardRequest
from hierfl.clients.micro.trainer import BoardTrainer
from hierfl.codecs import Sign
from hierfl.config import Config, make_config
from hierfl.numerics.signs import apply_sign_step, pack
from hierfl.planning.plan import resolve_config
from hierfl.protocol.evaluation_sums import EvaluationSums
from tests.support.boards.boards import CLASSES, CSV_BY_TASK, make_topology, write_rows

TEST_SOURCES = Path(__file__).with_name("c")
LIBRARY_SOURCES = sorted((LIBRARY_FOLDER / "src").glob("*.c"))
WHOLE_LIBRARY = [f"--include={file}" for file in LIBRARY_SOURCES]
INCLUDE_LIBRARY = f"-I{LIBRARY_FOLDER / 'src'}"

COMPILER = os.environ.get("CC", "cc")
WARNINGS = ["-Wall", "-Wextra", "-Werror", "-Wshadow", "-pedantic"]
SANITIZERS = [
    "-fsanitize=address,undefined,float-cast-overflow",
    "-fno-sanitize-recover=all",
    "-DHIERFL_POISON_BUFFER",
]

SCENARIOS: dict[str, dict[str, Any]] = {
    "classes": {"task": "classification"},
    "balanced": {"task": "classification", "algorithm": "ef-lion", "loss": {"balance": True}},
    "regression": {"task": "regression", "algorithm": "ef-lion", "model": "linear"},
    "dropped": {"task": "regression", "missing": "drop"},
    "previous": {"task": "classification", "missing": "previous"},
    "indicators": {"task": "classification", "missing": "mean"},
    "windows": {"task": "classification", "model": "statistics", "window": 8, "stride": 3},
    "forecast": {"task": "regression", "model": "statistics", "window": 5, "missing": "previous"},
    "errors": {"task": "reconstruction", "algorithm": "ef-lion"},
    "alarms": {"task": "reconstruction", "evaluate": {"false_alarms": 0.1}},
}
"""Topologies that use each request, task, algorithm and way to make samples."""


def require_programs(*names: str) -> None:
    """Skip the test unless these programs are installed."""
    if missing := [name for name in names if not shutil.which(name)]:
        reason = f"the C library is not tested without {', '.join(missing)}"
        warnings.warn(reason, stacklevel=1)  # pytest shows the reason of a skip only with -rs
        pytest.skip(reason)


def run_build(*command: str | Path, cwd: Path | None = None) -> str:
    """Run a compiler or another tool, which must succeed; return what it prints."""
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def compile_c(*arguments: str | Path, cwd: Path | None = None) -> None:
    """Run this machine's compiler for C99, with warnings as errors."""
    require_programs(COMPILER)
    run_build(COMPILER, "-std=c99", *WARNINGS, INCLUDE_LIBRARY, *arguments, cwd=cwd)


def compile_library(output: Path, *options: str) -> Path:
    """Compile all files of the library as one, which is faster; return the object file."""
    compile_c(*options, "-c", *WHOLE_LIBRARY, "-xc", os.devnull, "-o", output)
    return output


def build_with_cmake(folder: Path) -> Path:
    """Build a board's folder as the manual says, and return its program."""
    require_programs(COMPILER, "cmake")
    if "HIERFL_USES_TLS 1" in (folder / "src/hierfl_settings.h").read_text():
        probe = [COMPILER, "-E", "-include", "mbedtls/ssl.h", "-xc", os.devnull]
        if subprocess.run(probe, capture_output=True, check=False).returncode:
            pytest.skip("the C library's TLS is not tested without mbedTLS (libmbedtls-dev)")
    run_build(
        "cmake", "-S", folder, "-B", folder / "build", f"-DCMAKE_C_FLAGS={' '.join(WARNINGS)}"
    )
    run_build("cmake", "--build", folder / "build")
    return folder / "build/board"


def fill_in_sensors(folder: Path, code: str) -> Path:
    """Give the sketch in a folder the body of its `read_sensors`, and return its file."""
    sketch = folder / f"{folder.name}.ino"
    before, after = sketch.read_text().split("  (void)values;\n  (void)label;\n  return false;\n")
    sketch.write_text(before + code + after)
    return sketch


def build_sketch(folder: Path, sensors: str) -> Path:
    """Compile only the files in a sketch's folder, with mocks of Arduino; return the program."""
    require_programs("c++")
    sources = [f"--include={file}" for file in folder.glob("src/*.c")]
    run_build("c++", "-c", *sources, "-xc", os.devnull, "-o", folder / "library.o")
    options = ["-std=c++11", *WARNINGS, "-I", TEST_SOURCES / "arduino", "-o", folder / "firmware"]
    run_build("c++", *options, folder / "library.o", "-xc++", fill_in_sensors(folder, sensors))
    return folder / "firmware"


def write_c_folder(config: Config, folder: Path, name: str = "b-1", **options: Any) -> Path:
    write_board_folder(config, name, folder, BoardOptions(language="c", **options))
    return folder


def make_scenario(root: Path, name: str) -> Config:
    """Write the rows of b-1 for one of `SCENARIOS`, and return its configuration."""
    keys = dict(SCENARIOS[name])
    task = keys.pop("task")
    csv = {"missing": keys.pop("missing")} if "missing" in keys else {}
    data = {key: keys.pop(key) for key in ("window", "stride") if key in keys}
    if data and task == "regression":
        data["horizon"] = 0
    rows = write_rows(root / "b-1", 1, 200 if data else 100)
    for i, row in enumerate(rows):
        if data:
            row["state"] = CLASSES[i // 37 % 3]
        if csv and i % 7 == 0:
            row["light"] = None
    pd.DataFrame(rows).to_csv(root / "b-1/rows.csv", index=False)
    algorithm = {"name": keys.pop("algorithm", "hier-signsgd"), "batch_size": 4}
    topology = make_topology(root, task, algorithm=algorithm, **keys)
    topology["data"] |= {"dataset": {"csv": CSV_BY_TASK[task] | csv}, **data}
    topology["edges"][0]["gateway"]["address"] = "127.0.0.1:4702"
    return resolve_config(make_config(topology))


def set_up_board(config: Config, request: BoardRequest, tag: int = 0) -> BoardTrainer:
    """Let a board summarize its rows, and return its trainer with random weights."""
    data = summarize_board_data(config, request, tag=tag)
    return make_random_trainer(config, request, data, tag)


def make_random_trainer(
    config: Config, request: BoardRequest, data: BoardData, seed: int
) -> BoardTrainer:
    trainer = BoardTrainer(config, request, data.facts, data)
    weights = trainer.model.weights
    weights[:] = np.random.default_rng(seed).normal(0, 0.5, weights.size)
    return trainer


def make_step(round_: int, step: int) -> Step:
    return Step(1, "b-1", round_, step, np.float32(0.01), device=1, devices=3)


def train_rounds(trainer: BoardTrainer, rounds: Sequence[int]) -> list[tuple[bytes, float]]:
    """Take three steps in each round, with random decisions; return the ballots and losses.

    The trainer checks the board's weights at each step.
    """
    weights = trainer.model.weights
    codec = Sign(trainer.model.layout)
    ballots = []
    for round_ in rounds:
        base = weights.copy()
        for step in (1, 2, 3):
            at = make_step(round_, step)
            decision = pack(np.random.default_rng([round_, step]).normal(size=base.size)).tobytes()
            ballot, loss = trainer.compute_ballot(at)
            ballots.append((ballot[-len(decision) :], loss))
            apply_sign_step(weights, decision, at.lr)
            trainer.queue_decision(decision, at)
        change = codec.encode(weights - base)
        weights[:] = base + codec.decode(change)
        trainer.begin_round("run", round_ + 1, BaseSource.CHANGE, change)
    return ballots


def run_alone(
    config: Config, request: BoardRequest, seed: int = 0
) -> tuple[BoardData, list[tuple[bytes, float]], EvaluationSums]:
    """Take a board through a whole run; return its summary, its ballots and its metrics."""
    data = summarize_board_data(config, request, tag=seed)
    trainer = make_random_trainer(config, request, data, seed)
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    ballots = train_rounds(trainer, (1, 2))
    evaluation = trainer.evaluate("loss")
    trainer.store_model(with_alarm=config.task == "reconstruction")
    return data, ballots, evaluation
