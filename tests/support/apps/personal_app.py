"""A seeded Flower app whose devices share a hidden layer, and keep their own output layers.

Device 1 waits in round N while a file `hold-N` exists. Each device writes `personal-ID.json`, and
the ServerApp `shared.json`. `older_client` and `older_server` have Flower's older interface.
"""

import json
import time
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

ROUNDS = 8
FIRST_SHARED = np.random.default_rng(0).normal(size=(6, 4))
FIRST_HEAD = np.full(4, 0.1)

client = ClientApp()
server = ServerApp()


def take_step(shared, head, device, number):
    """Return both layers after a step of gradient descent on a device's own regression."""
    inputs = np.random.default_rng([device, number]).normal(size=(16, 6))
    hidden = np.tanh(inputs @ shared)
    error = (hidden @ head - inputs[:, device]) / len(inputs)
    gradient = inputs.T @ (np.outer(error, head) * (1 - hidden**2))
    return shared - 0.3 * gradient, head - 0.3 * hidden.T @ error


def train_layers(shared, number, context):
    device = context.node_config["partition-id"]
    (head,) = context.state.get("head", ArrayRecord([FIRST_HEAD])).to_numpy_ndarrays()
    shared, head = take_step(shared, head, device, number)
    context.state["head"] = ArrayRecord([head])
    seen = context.state.setdefault("seen", ConfigRecord({"rounds": [], "evaluations": 0}))
    seen["rounds"].append(number)
    Path(f"personal-{device}.json").write_text(json.dumps({"head": head.tolist(), **seen}))
    Path(f"trained-{device}-{number}").touch()
    while device == 1 and Path(f"hold-{number}").exists():
        time.sleep(0.05)
    return shared


@client.train()
def train(message, context):
    assert sorted(message.content) == ["arrays", "config"]
    (shared,) = message.content["arrays"].to_numpy_ndarrays()
    shared = train_layers(shared, message.content["config"]["server-round"], context)
    content = {"arrays": ArrayRecord([shared]), "metrics": MetricRecord({"num-examples": 16})}
    return Message(RecordDict(content), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    context.state["seen"]["evaluations"] += 1
    device = context.node_config["partition-id"]
    (shared,) = message.content["arrays"].to_numpy_ndarrays()
    (head,) = context.state.get("head", ArrayRecord([FIRST_HEAD])).to_numpy_ndarrays()
    Path(f"score-{device}.txt").write_text(repr(score := compute_score(shared, head, device)))
    metrics = MetricRecord({"num-examples": 16, "mse": score})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def compute_score(shared, head, device):
    inputs = np.random.default_rng([device, 0]).normal(size=(16, 6))
    return float(np.square(np.tanh(inputs @ shared) @ head - inputs[:, device]).mean())


def write_shared(arrays):
    Path("shared.json").write_text(json.dumps(arrays[0].tolist()))


@server.main()
def main(grid, context):
    strategy = FedAvg(min_train_nodes=1, min_evaluate_nodes=1, min_available_nodes=1)
    result = strategy.start(grid, ArrayRecord([FIRST_SHARED]), ROUNDS)
    write_shared(result.arrays.to_numpy_ndarrays())


class OlderClient(NumPyClient):
    def __init__(self, context):
        self.own_context = context

    def fit(self, parameters, config):
        return [train_layers(parameters[0], config["round"], self.own_context)], 16, {}

    def evaluate(self, parameters, config):
        self.own_context.state["seen"]["evaluations"] += 1
        return 0.0, 16, {}


def make_older_components(context):
    strategy = OlderFedAvg(
        initial_parameters=ndarrays_to_parameters([FIRST_SHARED]),
        on_fit_config_fn=lambda number: {"round": number},
        evaluate_fn=lambda number, arrays, config: write_shared(arrays),
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(ROUNDS))


older_client = ClientApp(client_fn=lambda context: OlderClient(context).to_client())
older_server = ServerApp(server_fn=make_older_components)
