"""A Flower app that fits a linear model; each of its four nodes varies mostly its own features."""

from __future__ import annotations

import numpy as np

from tests.support.apps.flower_apps import write_app

FEATURES = 32
TARGETS = 40  # enough weights for compression to round them

APP = """
import os, time
from pathlib import Path

import flwr
import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp, strategy

import hierfl.flower

FIRST = [np.zeros((32, 40), "f")]


def fit(context, arrays, number):
    name = "abcd"[context.node_config["partition-id"]]
    x, y = map(torch.tensor, np.load(f"{name}.npz").values())
    weights = torch.nn.Parameter(torch.tensor(arrays[0], dtype=torch.float32))
    optimizer = torch.optim.SGD([weights], 0.08)
    for step, (inputs, targets) in enumerate(zip(x.split(32), y.split(32))):
        while (number, step) == (2, 12) and os.path.exists(f"halt-{name}"):
            Path(f"halted-{name}").touch()
            time.sleep(0.05)
        optimizer.zero_grad()
        (inputs @ weights - targets).square().sum(1).mean().backward()
        optimizer.step()
    return [weights.detach().numpy()], len(x)


class Client(flwr.client.NumPyClient):
    def __init__(self, context):
        self.own = context

    def fit(self, arrays, config):
        return *fit(self.own, arrays, 0), {}


def make_components(context):
    chosen = getattr(flwr.server.strategy, STRATEGY)(
        fraction_fit=FRACTION,
        fraction_evaluate=0,
        initial_parameters=flwr.common.ndarrays_to_parameters(FIRST),
    )
    config = flwr.server.ServerConfig(num_rounds=ROUNDS)
    return flwr.server.ServerAppComponents(strategy=chosen, config=config)


def train(message, context):
    arrays = message.content["arrays"].to_numpy_ndarrays()
    arrays, rows = fit(context, arrays, message.content["config"]["server-round"])
    content = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord({WEIGHT_KEY: rows})}
    return Message(RecordDict(content), reply_to=message)


def main(grid, context):
    chosen = getattr(strategy, STRATEGY)(FRACTION, 0, weighted_by_key=WEIGHT_KEY)
    if COMPRESSES:
        chosen = hierfl.flower.Compressed(chosen)
    chosen.start(grid, ArrayRecord(FIRST), ROUNDS)


if IS_OLDER:
    client = ClientApp(lambda context: Client(context).to_client())
    server = ServerApp(server_fn=make_components)
else:
    mods = []
    if COMPRESSES:
        mods.append(hierfl.flower.onebit())
    client = ClientApp(mods=mods)
    client.train()(train)
    server = ServerApp()
    server.main()(main)
"""

SETTINGS = {
    "rounds": 12,
    "strategy": "FedAvg",
    "fraction": 1.0,
    "weight_key": "num-examples",
    "is_older": False,
    "compresses": False,
}


def write_regression_app(folder, **settings):
    """Write the app and its nodes' files; return the pooled inputs and targets."""
    lines = [f"{key.upper()} = {value!r}" for key, value in (SETTINGS | settings).items()]
    write_app(folder / "app", "\n".join([*lines, APP]), "torch")
    generator = np.random.default_rng(0)
    truth = generator.normal(size=(FEATURES, TARGETS))
    parts = []
    for index, (name, steps) in enumerate({"a": 40, "b": 20, "c": 20, "d": 40}.items()):
        scales = np.where(np.arange(FEATURES) % 4 == index, 1, 0.5)
        x = np.float32(generator.normal(size=(32 * steps, FEATURES)) * scales)
        y = np.float32(x @ truth + generator.normal(0, 0.1, (len(x), TARGETS)))
        np.savez(folder / f"{name}.npz", x=x, y=y)
        parts.append((x, y))
    return [np.concatenate(columns) for columns in zip(*parts, strict=True)]
