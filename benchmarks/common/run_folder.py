"""Reads a run folder, and repeats its run without faults."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

from hierfl.checkpoint.state import Checkpoint
from hierfl.link.traffic import FaultCounts

ENVIRONMENT = {**os.environ, "FLWR_TELEMETRY_ENABLED": "0", "OMP_NUM_THREADS": "1"}


def faults(kept: Checkpoint) -> FaultCounts:
    """Return the faults that a node has counted."""
    return FaultCounts.from_list(cast(list[int], kept.values["faults"]))


def undisturbed(out: Path, rounds: int) -> str:
    """Return the model's hash after a number of rounds in one process, without faults.

    If that run fails, the result is a message instead of a hash.
    """
    place = out / "undisturbed"
    log = out / "undisturbed.log"
    command = [sys.executable, "-m", "hierfl", "run", str(out / "config.yaml")]
    for text in ("runtime=memory", f"algorithm.rounds={rounds}"):
        command += ["--set", text]
    with log.open("wb") as file:
        done = subprocess.run(
            [*command, "--out", str(place)], stdout=file, stderr=file, env=ENVIRONMENT
        )
    if done.returncode != 0:
        return f"unknown: it ended with exit code {done.returncode}, see {log}"
    return str(json.loads((place / "summary.json").read_text())["model_sha256"])


def metrics(out: Path) -> list[dict[str, Any]]:
    """Return the lines of metrics.jsonl, without an incomplete last line."""
    try:
        text = (out / "metrics.jsonl").read_text()
    except FileNotFoundError:
        return []
    return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]


def last_round(out: Path) -> int:
    """Return the last round that is finished and evaluated; 0 before the first."""
    return max((line["round"] for line in metrics(out)), default=0)
