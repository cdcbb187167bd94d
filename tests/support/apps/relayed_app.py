"""A Flower app that tries many strategies in turn, and writes what each has seen."""

import json
import random
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp, strategy

client = ClientApp()
server = ServerApp()


def make_trees(part):
    parameters = {"num_trees": "1", "num_parallel_tree": "1"}
    model = {"gbtree_model_param": parameters, "iteration_indptr": [0, 1], "tree_info": [0]}
    model["trees"] = [{"id": 0, "part": part}]
    text = json.dumps({"learner": {"gradient_booster": {"model": model}}})
    return np.frombuffer(text.encode(), np.uint8)


@client.train()
def train(message, context):
    part = context.node_config["partition-id"]
    assert message.metadata.dst_node_id == context.node_id
    if part in message.content["config"].get("failing", ()):
        raise ValueError("no data")
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    target = np.random.default_rng(part).normal(size=model.shape)
    trained = make_trees(part) if model.dtype == np.uint8 else (model + target) / 2
    metrics = MetricRecord({"num-examples": part + 1, "part": part})
    note = ConfigRecord({"is_faulty": part == 1})
    content = {"arrays": ArrayRecord([trained]), "metrics": metrics, "note": note}
    return Message(RecordDict(content), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    loss = context.node_config["partition-id"] + float(message.content["arrays"]["0"].numpy()[0])
    metrics = MetricRecord({"num-examples": 1, "loss": loss})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


@client.query()
def query(message, context):
    data = message.content["raw"]["data"] * context.node_config["partition-id"]
    return Message(RecordDict({"raw": ConfigRecord({"data": data})}), reply_to=message)


class Filtering(strategy.FedAvg):
    def aggregate_train(self, server_round, replies):
        kept = [reply for reply in replies if not reply.content["note"]["is_faulty"]]
        return super().aggregate_train(server_round, kept)


def ask_for_bytes(grid):
    content = RecordDict({"raw": ConfigRecord({"data": b"ab"})})
    ids = grid.push_messages([Message(content, node, "query") for node in grid.get_node_ids()])
    replies = []
    while len(replies) < len(ids):
        replies += grid.pull_messages(ids)
    return sorted(len(reply.content["raw"]["data"]) for reply in replies)


def try_strategies(grid):
    results = {"bytes": ask_for_bytes(grid)}
    private = strategy.DifferentialPrivacyServerSideFixedClipping(strategy.FedAvg(), 0.0, 1.0, 6)
    strategies = {
        "all": strategy.FedAvg(min_available_nodes=6),
        "sampled": strategy.FedAvg(fraction_train=0.5, fraction_evaluate=0.4),
        "failing": strategy.FedAvg(),
        "adam": strategy.FedAdam(),
        "filter": Filtering(),
        "krum": strategy.Krum(num_malicious_nodes=1),
        "median": strategy.FedMedian(),
        "private": private,
        "trees": strategy.FedXgbBagging(),
    }
    for name, chosen in strategies.items():
        random.seed(1)
        np.random.seed(1)
        first = np.zeros(0, np.uint8) if name == "trees" else np.zeros(50)
        config = ConfigRecord({"failing": [0, 1, 2]} if name == "failing" else {})
        result = chosen.start(grid, ArrayRecord({"0": Array(first)}), 2, train_config=config)
        metrics = result.train_metrics_clientapp[2], result.evaluate_metrics_clientapp[2]
        model = result.arrays["0"].numpy().tolist()
        results[name] = [*model, metrics[0]["part"], metrics[1]["loss"]]
    return results


@server.main()
def main(grid, context):
    Path("results.json").write_text(json.dumps(try_strategies(grid)))
