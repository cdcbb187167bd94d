"""A Flower app that sends float32 values to each node and back."""

import json
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    """Return the model unchanged."""
    arrays = message.content["arrays"]
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Run the rounds, and write their end times."""
    ends: list[float] = []
    model = np.zeros(context.run_config["parameters"], np.float32)
    FedAvg(fraction_evaluate=0.0).start(
        grid,
        ArrayRecord([model]),
        num_rounds=context.run_config["rounds"],
        evaluate_fn=lambda number, arrays: ends.append(time.monotonic()),
    )
    Path(context.run_config["results"]).write_text(json.dumps(ends))
