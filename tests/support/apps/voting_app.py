"""A Flower app whose nodes write down, for each step, whose gradients were in the mean."""

from __future__ import annotations

import json

STEPS = 4

LOOP = """
import json, os, time
from pathlib import Path

import numpy as np
import torch


def run_loop(index, arrays, number, has_line):
    weights = [torch.nn.Parameter(torch.tensor([value])) for value in arrays[0].tolist()]
    optimizer = torch.optim.SGD(weights, 1.0)
    if has_line:
        import hierfl

        hierfl.optim.vote(optimizer)
    name, voters = "abcd"[index], []
    for step in range(4):
        while (number, step) == (2, 2) and os.path.exists(f"halt-{name}"):
            Path(f"halted-{name}").touch()
            time.sleep(0.05)
        for own, weight in enumerate(weights):
            weight.grad = torch.tensor([-float(own == index)])
        optimizer.step()
        voters.append("".join(one for one, weight in zip("abcd", weights) if weight.grad))
    Path(f"voters-{name}-{number}.json").write_text(json.dumps(voters))
    return [torch.cat(weights).detach().numpy()]
"""

APP = (
    LOOP
    + """
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

client, server = ClientApp(), ServerApp()


@client.train()
def train(message, context):
    arrays = run_loop(
        context.node_config["partition-id"],
        message.content["arrays"].to_numpy_ndarrays(),
        message.content["config"]["server-round"],
        os.path.exists("line"),
    )
    content = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0)
    if os.path.exists("private"):
        strategy = DifferentialPrivacyServerSideFixedClipping(strategy, 1.0, 1.0, 4)
    result = strategy.start(grid, ArrayRecord([np.zeros(4, "f")]), 3)
    Path("model.json").write_text(json.dumps(result.arrays.to_numpy_ndarrays()[0].tolist()))
"""
)
"""Three rounds of four nodes; if all take part, each of the four weights ends at 3."""

CLIENT_SCRIPT = (
    LOOP
    + """
import sys

import hierfl.flower as fl


class Client(fl.client.NumPyClient):
    def fit(self, arrays, config):
        return run_loop(int(sys.argv[2]), arrays, config["round"], True), 1, {}


fl.client.start_client(server_address=sys.argv[1], client=Client().to_client())
"""
)

SERVER_SCRIPT = """
import importlib, sys

import numpy as np

fl = importlib.import_module(sys.argv[2])
strategy = fl.server.strategy.FedAvg(
    fraction_evaluate=0,
    initial_parameters=fl.common.ndarrays_to_parameters([np.zeros(4, "f")]),
    on_fit_config_fn=lambda number: {"round": number},
)
config = fl.server.ServerConfig(num_rounds=3)
fl.server.start_server(server_address=sys.argv[1], strategy=strategy, config=config)
"""


def read_voters(folder, name, round_):
    """Return the names of the voters in each of a node's steps, such as `ab`."""
    return json.loads((folder / f"voters-{name}-{round_}.json").read_text())
