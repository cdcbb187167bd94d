"""Whether the default algorithm needs tuning: its own rate against the best one, and against AdamW.

    python -m benchmarks.accuracy.no_tuning [--problems NAME...] [--seed 1] [--out runs/no-tuning]

Two edges of two devices train each of the `unlike_problems` for the default 600 steps. AdamW takes
as many steps on the pooled data, with the four devices' samples in a batch: at PyTorch's default
rate, and with a cosine schedule at its best rate. A best rate is doubled or halved until the
held-out loss falls no further, so these columns are chosen on the samples that score them.
"""

from __future__ import annotations

import argparse
import math
import tempfile
import warnings
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, override

import torch
from torch import nn

import hierfl
from benchmarks.accuracy.baselines import search_rate
from benchmarks.accuracy.unlike_problems import (
    DEVICES,
    KEPT_BACK,
    PROBLEMS,
    TrainingProblem,
    compute_loss,
    train_with_adamw,
)
from benchmarks.common.stored_results import Result, load_or_measure
from hierfl.errors import RunFailed

STEPS = 600
ADAMW_LR = 1e-3
USUAL_LR = 0.004
"""The rate of `ef-muon` without `adapt_lr`."""

DEVICE_NAMES = ("a", "b", "c", "d")
COLUMNS = (
    "problem",
    "first rate",
    "default",
    f"at {USUAL_LR}",
    "at the best rate",
    "loss, default / best",
    "AdamW",
    "AdamW, tuned",
)


class ProblemTask(hierfl.Task):
    """The problem that the topology's `name` numbers."""

    @property
    def problem(self) -> TrainingProblem:
        """The model and the data."""
        return [*PROBLEMS.values()][int(self.config.name.removeprefix("problem-"))]

    @override
    def load(self, node: hierfl.Node) -> hierfl.Data:
        if node.name in DEVICE_NAMES:
            return hierfl.Data(self.problem.select_share(DEVICE_NAMES.index(node.name)))
        return hierfl.Data(None, self.problem.load()[1])

    @override
    def build(self, facts: hierfl.Facts) -> nn.Module:
        return self.problem.build()

    @override
    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        return compute_loss(model(batch[0]), batch[1])

    @override
    def metrics(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        return {"examples": len(batch[0]), "loss": len(batch[0]) * self.loss(model, batch)}


def score_model(problem: TrainingProblem, model: nn.Module) -> Result:
    """Return the held-out loss, and the accuracy or r2 in percent."""
    inputs, targets = problem.load()[1]
    with torch.no_grad():
        outputs = model.eval()(inputs)
    loss = compute_loss(outputs, targets).item()
    if targets.is_floating_point():
        return {"loss": loss, "score": 100 * (1 - loss / targets.var(correction=0).item())}
    return {"loss": loss, "score": 100 * (outputs.argmax(1) == targets).float().mean().item()}


def run_federation(name: str, seed: int, lr: float | None = None, **algorithm: object) -> Result:
    """Train with the default algorithm, at a given rate or its own; return `score_model`."""
    problem = PROBLEMS[name]
    topology = {
        "name": f"problem-{[*PROBLEMS].index(name)}",
        "seed": seed,
        "task": "benchmarks.accuracy.no_tuning:ProblemTask",
        "data": {"partition": {"kind": "own"}},
        "algorithm": {"lr": lr, "batch_size": problem.batch_size, **algorithm},
        "evaluate": {"every": 40},
        "threads": 1,
        "edges": [
            {"name": "east", "devices": DEVICE_NAMES[::2]},
            {"name": "west", "devices": DEVICE_NAMES[1::2]},
        ],
    }
    with tempfile.TemporaryDirectory(prefix="no-tuning-") as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore", hierfl.ResultWarning)  # most rates of a grid are bad
        try:
            run = hierfl.run(topology, runtime="memory", out=folder, progress=False)
        except RunFailed:
            return {"loss": math.inf, "score": math.nan, "rates": [lr]}
        rates = [line["lr"] for line in run.metrics]
        losses = [line["train_loss"] for line in run.metrics]
        model = hierfl.load_model(folder).model()
        return score_model(problem, model) | {"rates": rates, "train_losses": losses}


def run_adamw(name: str, seed: int, lr: float, decays: bool = True) -> Result:
    """Train with AdamW on the pooled data; return `score_model`."""
    problem = PROBLEMS[name]
    torch.manual_seed(seed)
    model = problem.build()
    train_with_adamw(model, problem.load()[0], lr, STEPS, DEVICES * problem.batch_size, decays)
    return score_model(problem, model)


def measure_problem(out: Path, seed: int, name: str) -> list[str]:
    """Return a problem's row of the table; `out` keeps the result of each run."""
    torch.set_num_threads(1)
    folder = out / f"{name}, seed {seed}"

    def measure(label: str, run: Callable[[], Result]) -> Result:
        return load_or_measure(folder / f"{label}.json", run)

    def tune(run: Callable[[str, int, float], Result], first: float) -> Callable[..., Result]:
        def measure_at(lr: float | None = None) -> Result:
            lr = lr or search_rate(first, lambda rate: -_get_finite_loss(measure_at(rate)))
            return measure(f"{run.__name__} {lr:g}", partial(run, name, seed, lr)) | {"lr": lr}

        return measure_at

    default = measure("default", partial(run_federation, name, seed))
    # The search begins at the measured rate, which saves runs and cannot favour the default.
    first_rate = USUAL_LR * 2 ** round(math.log2(default["rates"][0] / USUAL_LR))
    measure_federation = tune(run_federation, first_rate)
    best = min(measure_federation(), measure_federation(USUAL_LR), key=_get_finite_loss)
    adamw = measure("AdamW", partial(run_adamw, name, seed, ADAMW_LR, False))
    tuned_adamw = tune(run_adamw, first_rate)()
    return [
        f"{name}{'' if name in KEPT_BACK else ' (*)'}",
        f"{default['rates'][0]:.2g}",
        _format_result(default),
        _format_result(measure_federation(USUAL_LR)),
        f"{_format_result(best)} ({best['lr']:.2g})",
        f"{default['loss'] / best['loss']:.2f}",
        _format_result(adamw),
        f"{_format_result(tuned_adamw)} ({tuned_adamw['lr']:.2g})",
    ]


def _get_finite_loss(result: Result) -> float:
    return float(result["loss"]) if math.isfinite(result["loss"]) else math.inf


def _format_result(result: Result) -> str:
    return f"{result['loss']:.3g} / {result['score']:.1f}"


def main() -> None:
    """Print a Markdown table with a row for each problem; cells have loss / score."""
    parser = argparse.ArgumentParser(prog="benchmarks.accuracy.no_tuning")
    parser.add_argument("--problems", nargs="+", choices=PROBLEMS, default=[*PROBLEMS])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=Path, default=Path("runs/no-tuning"))
    chosen = parser.parse_args()
    print("|", " | ".join(COLUMNS), "|")
    print("| --- " * len(COLUMNS) + "|")
    with ProcessPoolExecutor() as workers:
        for row in workers.map(partial(measure_problem, chosen.out, chosen.seed), chosen.problems):
            print("|", " | ".join(row), "|", flush=True)


if __name__ == "__main__":
    main()
