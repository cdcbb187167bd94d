"""What a voted step of ResNet-18 costs a node: copies between host and GPU, and the CPU's time.

    python -m tests.support.nodes.vote_copies [copies] [cpu] [--steps 6] [--width 64]

`copies` counts on the tests' imitated GPU. `cpu` takes the CPU time of a node's thread for the
optimizer's steps alone, and prints a hash of the weights, by which two versions can be compared.
"""

from __future__ import annotations

import argparse
import time
import zlib
from collections.abc import Callable
from statistics import median
from typing import Any

import torch
from torch import nn

from tests.support.machines.imitated_gpu import imitate_gpus
from tests.support.nodes.vote_kinds import VOTE_KINDS, run_voted_round
from tests.support.nodes.voting_nodes import fill_weights


def build_resnet_tensors(width: int) -> nn.Module:
    """Return the 62 parameters of a ResNet-18 for ten classes."""
    shapes: list[tuple[int, ...]] = [(width, 3, 3, 3), (width,), (width,)]
    inputs = width
    for outputs in (width << stage for stage in range(4)):
        kernels = [(outputs, inputs, 3, 3), *[(outputs, outputs, 3, 3)] * 3]
        if outputs != inputs:
            kernels.append((outputs, inputs, 1, 1))
        shapes += [shape for kernel in kernels for shape in (kernel, (outputs,), (outputs,))]
        inputs = outputs
    shapes += [(10, inputs), (10,)]
    net: nn.Module = fill_weights(nn.ParameterList(map(torch.empty, shapes)))
    return net


def measure_steps(
    kind: str, chosen: argparse.Namespace, device: str, read_meter: Callable[[], float]
) -> tuple[list[float], int]:
    """Return how far a meter moves in each step of one of two nodes, and its weights' hash."""
    costs = []

    def train(name: str, net: nn.Module) -> Any:
        generator = torch.Generator().manual_seed(ord(name))
        optimizer = VOTE_KINDS[kind].make_optimizer([*net.to(device).parameters()])
        for _ in range(chosen.steps):
            for parameter in net.parameters():
                parameter.grad = torch.randn(parameter.shape, generator=generator).to(device)
            before = read_meter()
            optimizer.step()
            if name == "a":
                costs.append(read_meter() - before)
        return net.cpu().state_dict()

    replies = run_voted_round(kind, lambda: build_resnet_tensors(chosen.width), train, chosen.steps)
    weights = torch.cat([tensor.flatten() for tensor in replies["a"].values()])
    return costs[-chosen.steps :], zlib.crc32(weights.numpy().data)


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("parts", nargs="*", default=["copies", "cpu"], help="copies, cpu")
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--width", type=int, default=64, help="the first layer's channels")
    chosen = parser.parse_args()
    torch.set_num_threads(1)
    for kind in VOTE_KINDS:
        if "copies" in chosen.parts:
            with imitate_gpus() as gpus:
                copies, crc = measure_steps(kind, chosen, "mps", gpus.count_copies)
            print(f"{kind}: copies in each step {copies}, weights {crc:08x}", flush=True)
        if "cpu" in chosen.parts:
            seconds, crc = measure_steps(kind, chosen, "cpu", time.thread_time)
            print(f"{kind}: {1000 * median(seconds):.1f} ms a step, weights {crc:08x}", flush=True)


if __name__ == "__main__":
    main()
