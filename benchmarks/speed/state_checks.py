"""The share of a round's CPU time that goes into the checks of a user's model.

    python -m benchmarks.speed.state_checks [MODEL ...]

Three devices in one process train for 15 steps a round, and each evaluates every model. The first
round and the last one, which have the checks that run only once, do not count.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from io import StringIO
from typing import Any

import torch
from torch import nn

import hierfl
from hierfl.cloud.model_checks import ModelChecks
from hierfl.learning.models.state_snapshot import StateSnapshot
from hierfl.learning.training.state_watcher import StateWatcher

ROUNDS = {"mlp": 100, "cnn": 20, "frozen": 20}
CHECKS = {
    StateSnapshot: ("__init__", "restore"),
    StateWatcher: ("mark_weights", "check_weights", "check_loss", "check_state"),
    ModelChecks: ("check_round", "check_evaluated_model"),
}


def load(partition_id: int) -> hierfl.Data:
    """Return a device's random images."""
    images = torch.randn(600, 1, 8, 8, generator=torch.Generator().manual_seed(partition_id))
    labels = images[:, 0, 0].argmax(1)
    return hierfl.Data((images[:500], labels[:500]), (images[500:], labels[500:]))


def build(kind: str) -> nn.Module:
    """Return a small MLP, or six convolutions with BatchNorm, which may be frozen."""
    if kind == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 8))
    body = nn.Sequential()
    for inputs in (1, *[16] * 5):
        body.extend([nn.Conv2d(inputs, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()])
    return nn.Sequential(body.requires_grad_(kind == "cnn"), nn.Flatten(), nn.Linear(1024, 8))


class CheckTimer:
    """Adds up the checks' CPU time, and notes it with the process's CPU time in each round."""

    def __init__(self) -> None:
        self.rounds: list[tuple[float, float]] = []
        self._seconds = 0.0

    def wrap(self, check: Callable[..., Any]) -> Callable[..., Any]:
        """Return a check whose time counts, and only once if another check calls it."""

        def run_timed(*args: Any, **kwargs: Any) -> Any:
            if check.__name__ == "check_round":
                self.rounds.append((self._seconds, time.process_time()))
            offset = self._seconds - time.thread_time()
            result = check(*args, **kwargs)
            self._seconds = offset + time.thread_time()
            return result

        return run_timed


def main() -> None:
    """Print a row for each model."""
    torch.set_num_threads(1)
    timer = CheckTimer()
    for owner, names in CHECKS.items():
        for name in names:
            setattr(owner, name, timer.wrap(getattr(owner, name)))
    for kind in sys.argv[1:] or ROUNDS:
        topology = hierfl.Topology(
            model={"benchmarks.speed.state_checks:build": {"kind": kind}},
            data={"dataset": "benchmarks.speed.state_checks:load", "partition": {"kind": "own"}},
            algorithm={"name": "hier-signsgd", "rounds": ROUNDS[kind] + 2, "batch_size": 32},
            edges=[{"name": "edge", "devices": 3}],
        )
        timer.rounds.clear()
        with tempfile.TemporaryDirectory() as folder, redirect_stdout(StringIO()):
            hierfl.run(topology, runtime="memory", out=folder)
        checks, total = (b - a for a, b in zip(timer.rounds[1], timer.rounds[-2], strict=True))
        print(f"{kind}: {checks / total:.2%} of a round of {1000 * total / ROUNDS[kind]:.0f} ms")


if __name__ == "__main__":
    main()
