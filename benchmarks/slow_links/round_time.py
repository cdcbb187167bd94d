r"""Measures in a simulation how much sooner a federation learns if edges keep their own pace.

Two of four edges have devices of a quarter of the speed. Rounds have a fixed number of steps, or a
`round_time` in which the slow edges take as many, and which the fast ones fill with more.

    python -m benchmarks.slow_links.round_time [--steps 15 4] [--seeds 1 2 3] [--target 0.85] \
        [--set KEY=VALUE]
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from hierfl.cloud.views.base import View
from hierfl.config import load_config
from hierfl.deploy.launcher.in_process import run_in_memory
from hierfl.learning.runtime.torch_settings import use_single_thread
from hierfl.planning.plan import resolve_config
from hierfl.runs.results import load_run_result

COMMON = (
    "runtime=memory",
    "data.dataset=fashion-mnist",
    "model=mlp",
    "algorithm.name=hier-signsgd",
    "algorithm.rounds=40",
    "edges=[{name: a, devices: 3}, {name: b, devices: 3}, {name: c, devices: 3}, "
    "{name: d, devices: 3}]",
    "speeds={'*': 40ms, c-*: 4x, d-*: 4x}",
    "evaluate.metric=accuracy",
)

SLOW_MS = 160
SPARE_MS = 100
"""A slow device's gradient, and what a round has beyond these for the edge's own work."""


def seconds_to(target: float, sets: list[str]) -> str:
    """Return the simulated time until an accuracy, or the highest accuracy if it is not reached."""
    config = resolve_config(load_config(None, [*COMMON, f"evaluate.stop_at={target}", *sets]))
    with tempfile.TemporaryDirectory() as folder, use_single_thread():
        run_in_memory(config, Path(folder), View())
        times, values = load_run_result(Path(folder)).curve("time", "accuracy")
    return f"{times[-1]:.1f}" if values[-1] >= target else f"never ({max(values):.1%})"


def main() -> None:
    """Print the simulated seconds of each run."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.slow_links.round_time")
    parser.add_argument("--steps", type=int, nargs="+", default=[15, 4])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--target", type=float, default=0.85)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    chosen = parser.parse_args()
    for steps in chosen.steps:
        for key in (f"edge_steps={steps}", f"round_time={steps * SLOW_MS + SPARE_MS}ms"):
            for seed in chosen.seeds:
                sets = [f"algorithm.{key}", f"seed={seed}", *chosen.set]
                print(f"{key:18}  seed {seed}  {seconds_to(chosen.target, sets)}", flush=True)


if __name__ == "__main__":
    main()
