"""A Flower app that can fail or wait before, during and after its training.

The file `fault` in the working folder has a way and a moment, such as `server during`. In round r,
each node adds r to the shared weights, and counts the round in its state.
"""

import sys
import time
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

ROUNDS = 4
FAULTY_ROUND = 3

client = ClientApp()
server = ServerApp()


def has_fault(fault):
    return Path("fault").exists() and Path("fault").read_text() == fault


def meet_fault(way, moment):
    if has_fault(f"{way} {moment}"):
        raise ValueError(f"a bug of the {way}")
    while way == "server" and has_fault(f"wait {moment}"):
        Path("waiting").touch()
        time.sleep(0.05)


if "device" in sys.argv:
    meet_fault("client", "before")


@server.main()
def main(grid, context):
    meet_fault("server", "before")
    first = ArrayRecord({"w": Array(np.zeros(3000, "f"))})
    FedAvg().start(grid, first, ROUNDS, evaluate_fn=evaluate_centrally)
    questions = [Message(RecordDict(), node, "query") for node in grid.get_node_ids()]
    print([reply.content["own"]["rounds"] for reply in grid.send_and_receive(questions)])
    meet_fault("server", "after")


def evaluate_centrally(number, arrays):
    if number == FAULTY_ROUND - 1:
        meet_fault("server", "during")
    return MetricRecord({"mean": float(arrays["w"].numpy().mean())})


@client.train()
def train(message, context):
    number = message.content["config"]["server-round"]
    Path(f"trained-{number}").touch()
    context.state.setdefault("own", MetricRecord({"rounds": 0}))["rounds"] += 1
    if number == FAULTY_ROUND:
        meet_fault("client", "during")
    arrays = ArrayRecord({"w": Array(message.content["arrays"]["w"].numpy() + number)})
    return answer(message, arrays=arrays)


@client.evaluate()
def evaluate(message, context):
    return answer(message)


@client.query()
def query(message, context):
    meet_fault("client", "after")
    return Message(RecordDict({"own": context.state["own"]}), reply_to=message)


def answer(message, **records):
    content = RecordDict({**records, "metrics": MetricRecord({"num-examples": 1})})
    return Message(content, reply_to=message)
