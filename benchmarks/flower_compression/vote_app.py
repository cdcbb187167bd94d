"""The Flower app of `vote_quality.py`: each node trains one epoch with a new optimizer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from torch import Tensor, nn

import hierfl

ROUNDS = 16
BATCH_SIZE = 32

client = ClientApp()
server = ServerApp()


def stack_layers(*widths: int) -> nn.Sequential:
    layers: list[nn.Module] = [nn.Flatten()]
    for inputs, outputs in pairwise(widths):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def build_lenet() -> nn.Module:
    layers: list[nn.Module] = []
    for inputs, outputs in ((1, 6), (6, 16)):
        layers += [nn.Conv2d(inputs, outputs, 5), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, stack_layers(256, 120, 84, 10))


def build_text_model() -> nn.Module:
    return nn.Sequential(
        nn.Embedding(256, 16),
        stack_layers(128, 128),
        nn.LayerNorm(128),
        nn.GELU(),
        nn.Linear(128, 256),
    )


MODELS: dict[str, tuple[Callable[[], nn.Module], Callable[..., Any], float]] = {
    "lenet": (build_lenet, partial(torch.optim.SGD, lr=0.02, momentum=0.9), 0.001),
    "mlp": (partial(stack_layers, 784, 64, 64, 10), partial(torch.optim.Adam, lr=0.001), 0.001),
    "text": (build_text_model, partial(torch.optim.Adam, lr=0.003), 0.003),
    "regression": (partial(stack_layers, 10, 64, 64, 1), partial(torch.optim.Adam, lr=0.01), 0.003),
}
"""The network, the app's own optimizer, and the rate of SignSGD."""


def compute_loss(outputs: Tensor, targets: Tensor) -> Any:
    if targets.is_floating_point():
        return nn.functional.mse_loss(outputs, targets)
    return nn.functional.cross_entropy(outputs, targets)


@client.train()
def train(message: Message, context: Context) -> Message:
    config = context.run_config
    node = int(context.node_config["partition-id"])
    number: Any = message.content["config"]["server-round"]
    torch.manual_seed(10_000 * int(config["seed"]) + 100 * number + node)
    build, make_optimizer, sign_rate = MODELS[str(config["model"])]
    if config["signs"]:
        make_optimizer = partial(hierfl.optim.SignSGD, lr=sign_rate)
    net = build()
    net.load_state_dict(message.content.array_records["arrays"].to_torch_state_dict())
    optimizer = make_optimizer(net.parameters())
    inputs, targets = torch.load(f"node-{node}.pt")
    for batch in torch.split(torch.randperm(len(targets)), BATCH_SIZE):
        optimizer.zero_grad()
        compute_loss(net(inputs[batch]), targets[batch]).backward()
        optimizer.step()
    metrics = MetricRecord({"num-examples": len(targets)})
    content = RecordDict({"arrays": ArrayRecord(net.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


@server.main()
def run_rounds(grid: Grid, context: Context) -> None:
    torch.manual_seed(int(context.run_config["seed"]))
    net = MODELS[str(context.run_config["model"])][0]().requires_grad_(False)
    inputs, targets = torch.load("test.pt")

    def evaluate(number: int, arrays: ArrayRecord) -> MetricRecord:
        net.load_state_dict(arrays.to_torch_state_dict())
        if targets.is_floating_point():
            return MetricRecord({"score": float(compute_loss(net(inputs), targets))})
        return MetricRecord(
            {"score": 100 * float(net(inputs).argmax(1).eq(targets).float().mean())}
        )

    strategy = FedAvg(fraction_evaluate=0)
    strategy.start(grid, ArrayRecord(net.state_dict()), ROUNDS, evaluate_fn=evaluate)
