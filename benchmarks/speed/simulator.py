"""Compares a step of `runtime: memory` with a bare PyTorch loop, in CPU time on one core.

Both compute the same number of gradients on minibatches, and the same momenta and majority votes.
The loop has one model for each edge. hierfl's time includes the ends of rounds, but no evaluation.

    python -m benchmarks.speed.simulator [--model mlp cnn] [--devices 100] [--turns 5] [--profile]
"""

from __future__ import annotations

import argparse
import signal
import tempfile
import time
from collections import Counter
from copy import deepcopy
from functools import partial
from pathlib import Path
from statistics import median
from types import FrameType

import torch
from torch import nn

from hierfl.cloud.views.base import View
from hierfl.config import CLOUD, Config, load_config
from hierfl.deploy.launcher.in_process import run_with_loaded_data
from hierfl.learning.runtime.torch_settings import use_single_thread
from hierfl.learning.training.node_data import NodeData, load_all_node_data, require_facts
from hierfl.link.memory_grid import MemoryGrid
from hierfl.planning.plan import resolve_config

EDGES = 4
BATCH_SIZE = 32
MOMENTUM = 0.9
LR = 0.001
PROFILE_INTERVAL_S = 0.004


class BareLoop:
    """Majority votes of devices' momenta, as a researcher would write them in PyTorch."""

    def __init__(self, config: Config, data: NodeData) -> None:
        inputs, self._labels = data.require_train_samples().get_batch(slice(None))
        self._inputs = (inputs.float() - inputs.float().mean()) / inputs.float().std()
        model = data.task.build(require_facts(data))
        self._models = [deepcopy(model) for _ in range(EDGES)]
        self._devices = len(config.tree.devices)
        self._shares = torch.randperm(len(self._labels)).tensor_split(self._devices)
        self._momenta = [
            [torch.zeros_like(parameter) for parameter in model.parameters()]
            for _ in range(self._devices)
        ]

    def run_steps(self, edge: int, steps: int) -> None:
        """Take the steps of one edge."""
        model = self._models[edge]
        parameters = list(model.parameters())
        for _ in range(steps):
            votes = [torch.zeros_like(parameter) for parameter in parameters]
            for device in range(edge, self._devices, EDGES):
                share = self._shares[device]
                chosen = share[torch.randint(len(share), (BATCH_SIZE,))]
                outputs = model(self._inputs[chosen])
                loss = nn.functional.cross_entropy(outputs, self._labels[chosen])
                gradients = torch.autograd.grad(loss, parameters)
                for vote, momentum, gradient in zip(
                    votes, self._momenta[device], gradients, strict=True
                ):
                    momentum.mul_(MOMENTUM).add_(gradient, alpha=1 - MOMENTUM)
                    vote.add_(momentum.sign())
            with torch.no_grad():
                for parameter, vote in zip(parameters, votes, strict=True):
                    parameter.sub_(vote.sign(), alpha=LR)


def count_innermost_module(samples: Counter[str], signal_: int, frame: FrameType | None) -> None:
    """Handle the profiler's signal: count the module of hierfl that runs, or calls a library."""
    while frame is not None and frame.f_globals is not globals():
        if (module := frame.f_globals.get("__name__", "")).startswith("hierfl."):
            samples[module] += 1
            return
        frame = frame.f_back


def measure_turns(config: Config, profile: bool = False) -> tuple[list[float], list[float]]:
    """Return the CPU seconds of each round but the first: of hierfl, and of the loop.

    With `profile`, the caller must handle SIGPROF, which is sent during these rounds.
    """
    data_by_node, facts = load_all_node_data(config)
    loop = BareLoop(config, data_by_node[CLOUD])
    edges = list(config.tree.clusters)
    own_s: list[float] = []
    loop_s: list[float] = []
    resumed_at = time.process_time()

    def take_turn(edge: str, record: object) -> None:
        nonlocal resumed_at
        paused_at = time.process_time()
        own_s.append(paused_at - resumed_at)
        loop.run_steps(edges.index(edge), config.algorithm.edge_steps)
        if profile and len(own_s) in (EDGES, EDGES * config.algorithm.rounds):
            interval = PROFILE_INTERVAL_S if len(own_s) == EDGES else 0
            signal.setitimer(signal.ITIMER_PROF, interval, interval)
        resumed_at = time.process_time()
        loop_s.append(resumed_at - paused_at)

    with tempfile.TemporaryDirectory() as out:
        run_with_loaded_data(
            config,
            Path(out),
            View(),
            data_by_node,
            facts,
            lambda parent, children: MemoryGrid(children),
            take_turn,
        )
    starts = range(EDGES, len(own_s), EDGES)
    return (
        [sum(own_s[start : start + EDGES]) for start in starts],
        [sum(loop_s[start : start + EDGES]) for start in starts],
    )


def main() -> None:
    """Print the medians over the turns."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.simulator")
    parser.add_argument("--model", nargs="+", default=["mlp", "cnn"])
    parser.add_argument("--dataset", default="fashion-mnist")
    parser.add_argument("--devices", type=int, default=100)
    parser.add_argument("--steps", type=int, default=15)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--profile", action="store_true", help="print the time by module (Unix)")
    chosen = parser.parse_args()
    edges = [f"{{name: e{edge}, devices: {chosen.devices // EDGES}}}" for edge in range(EDGES)]
    for model in chosen.model:
        sets = [
            "runtime=memory",
            f"model={model}",
            f"data.dataset={chosen.dataset}",
            f"edges=[{', '.join(edges)}]",
            "algorithm.name=hier-signsgd",
            f"algorithm.batch_size={BATCH_SIZE}",
            f"algorithm.edge_steps={chosen.steps}",
            f"algorithm.rounds={chosen.turns + 1}",
            "evaluate.every=1000000",
        ]
        samples: Counter[str] = Counter()
        if chosen.profile:
            signal.signal(signal.SIGPROF, partial(count_innermost_module, samples))
        with use_single_thread():
            own_s, loop_s = measure_turns(resolve_config(load_config(None, sets)), chosen.profile)
        ratios = [own / loop for own, loop in zip(own_s, loop_s, strict=True)]
        print(
            f"{model}: a step takes {1000 * median(own_s) / chosen.steps:.0f} ms, "
            f"in the loop {1000 * median(loop_s) / chosen.steps:.0f} ms: "
            f"{median(ratios):.2f} times ({min(ratios):.2f} to {max(ratios):.2f})",
            flush=True,
        )
        for module, count in samples.most_common(30):
            print(f"{count / samples.total():6.1%}  {module}")


if __name__ == "__main__":
    main()
