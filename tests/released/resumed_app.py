"""A Flower app that any release can run, and whose cloud dies in the round that `power-cut` names.

It notes the nodes' rounds in the files `trained` and `evaluated`, and the models in `models`.
"""

import os
import signal
import zlib
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from hierfl.flower import OneBit, onebit

ROUNDS = 6


def note(file, *words):
    with Path(file).open("a") as lines:
        lines.write(" ".join(map(str, words)) + "\n")


def make_model():
    """Return weights, a vector that looks like a variance, and a counter as in BatchNorm."""
    scale = 2 if Path("other-model").exists() else 1
    return [np.linspace(-scale, 1, 4096, dtype="f4"), np.ones(16, "f4"), np.array(0)]


def train_model(model, server_round, context):
    note("trained", server_round)
    rng = np.random.default_rng([server_round, context.node_config["partition-id"]])
    *floats, count = model
    return [
        *(array + rng.normal(0, 0.01, array.shape).astype("f4") for array in floats),
        np.array(count + 1),
    ]


def observe_model(server_round, model):
    note("models", server_round, zlib.crc32(b"".join(array.tobytes() for array in model)))
    if Path("power-cut").exists() and Path("power-cut").read_text() == str(server_round):
        Path("power-cut").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def wrap(strategy, context):
    return OneBit(strategy) if context.run_config["wrapped"] else strategy


client = ClientApp(mods=[onebit()])
server = ServerApp()


@client.train()
def train(message, context):
    model = message.content["arrays"].to_numpy_ndarrays()
    model = train_model(model, message.content["config"]["server-round"], context)
    content = RecordDict({"arrays": ArrayRecord(model), "m": MetricRecord({"num-examples": 1})})
    return Message(content, reply_to=message)


@client.evaluate()
def evaluate(message, context):
    note("evaluated", message.content["config"]["server-round"])
    return Message(RecordDict({"m": MetricRecord({"num-examples": 1})}), reply_to=message)


@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_train=context.run_config["fraction"], min_train_nodes=1)
    strategy = wrap(strategy, context)
    arrays = ArrayRecord(make_model())

    def observe(number, arrays):
        observe_model(number, arrays.to_numpy_ndarrays())

    if not context.run_config["own-loop"]:
        strategy.start(grid, arrays, ROUNDS, evaluate_fn=observe)
        return
    for number in range(1, ROUNDS + 1):
        messages = strategy.configure_train(number, arrays, ConfigRecord(), grid)
        arrays, _ = strategy.aggregate_train(number, grid.send_and_receive(messages))
        observe(number, arrays)


class OlderClient(NumPyClient):
    def __init__(self, context):
        self.own_context = context

    def fit(self, parameters, config):
        return train_model(parameters, config["round"], self.own_context), 1, {}


def make_older_server(context):
    strategy = OlderFedAvg(
        fraction_fit=context.run_config["fraction"],
        fraction_evaluate=0,
        min_available_clients=4,
        initial_parameters=ndarrays_to_parameters(make_model()),
        on_fit_config_fn=lambda number: {"round": number},
        evaluate_fn=lambda number, model, config: observe_model(number, model),
    )
    return ServerAppComponents(strategy=wrap(strategy, context), config=ServerConfig(ROUNDS))


older_client = ClientApp(lambda context: OlderClient(context).to_client(), mods=[onebit()])
older_server = ServerApp(server_fn=make_older_server)
