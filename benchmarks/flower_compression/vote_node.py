"""A process of `vote_speed.py`. A node prints its seconds per step, and its peak memory.

python -m benchmarks.flower_compression.vote_node WAY ADDRESS RANK NODES STEPS
"""

from __future__ import annotations

import logging
import os
import sys
import time
from typing import Any

import torch
from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

import hierfl
from benchmarks.common.process_memory import read_peak_bytes
from benchmarks.speed.plain_cnn import build
from hierfl.optim import SignSGD, vote
from hierfl.process.heap import keep_freed_memory

WARMUP_STEPS = 3  # PowerSGD compresses from the third step on


def time_steps(way: str, rank: int, steps: int) -> None:
    torch.manual_seed(0)
    model: Any = build()
    torch.manual_seed(1 + rank)
    if way in ("ddp", "powersgd"):
        # PowerSGD gets a single bucket: on Gloo, the all-reduces of two buckets race.
        bucket_mb = 100 if way == "powersgd" else None
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=bucket_mb)
    if way == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    if way == "vote":
        vote(optimizer)
    if way == "signsgd":
        optimizer = SignSGD(model.parameters(), 1e-4)
    ends = []
    for _ in range(WARMUP_STEPS + steps):
        optimizer.zero_grad()
        outputs = model(torch.randn(64, 1, 28, 28))
        torch.autograd.backward(nn.functional.cross_entropy(outputs, torch.randint(10, (64,))))
        optimizer.step()
        ends.append(time.perf_counter())
    print((ends[-1] - ends[WARMUP_STEPS - 1]) / steps, read_peak_bytes(os.getpid()))


def main() -> None:
    logging.disable(logging.WARNING)  # that a lone node votes alone
    way, address = sys.argv[1:3]
    rank, nodes, steps = map(int, sys.argv[3:])
    if "MALLOC_MMAP_THRESHOLD_" not in os.environ:
        keep_freed_memory()  # as the nodes of `hierfl flower run` do
    if way == "parent":
        with hierfl.LinkGrid(address, [f"node-{index}" for index in range(nodes)]) as grid:
            print(grid.open(), flush=True)
            grid.wait_for_children()
            grid.send_and_receive(
                [Message(RecordDict(), node_id, "train") for node_id in grid.names]
            )
    elif way in ("ddp", "powersgd"):
        distributed.init_process_group("gloo", address, rank=rank, world_size=nodes)
        time_steps(way, rank, steps)
        distributed.destroy_process_group()
    else:
        app = ClientApp()

        @app.train()
        def train(message: Message, context: Context) -> Message:
            time_steps(way, rank, steps)
            return Message(RecordDict(), reply_to=message)

        hierfl.LinkClient(address, f"node-{rank}", app).serve()


if __name__ == "__main__":
    main()
