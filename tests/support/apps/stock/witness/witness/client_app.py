"""witness: the ClientApp."""

import json
import random
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()


def note(message: Message, context: Context) -> int:
    """Write which ids this node has, in the message and in the context; return its partition."""
    partition = context.node_config["partition-id"]
    state = context.state.config_records.setdefault("calls", ConfigRecord({"number": 0}))
    state["number"] += 1
    state["draws"] = [*state.get("draws", []), random.random(), np.random.random()]
    ids = [message.metadata.dst_node_id, context.node_id]
    told = {"ids": ids, "calls": state["number"], "records": sorted(message.content)}
    told["draws"] = state["draws"]
    (Path(context.run_config["folder"]) / f"{partition}.json").write_text(json.dumps(told))
    return partition


@app.query()
def rows(message: Message, context: Context) -> Message:
    """Return the size of a table, which the second node has lost, and the arrays as they came."""
    sizes = {0: 10, 2: 30, 3: 40}
    metrics = MetricRecord({"rows": sizes[note(message, context)], "node": context.node_id})
    return Message(RecordDict({"metrics": metrics, **message.content}), reply_to=message)


@app.train()
def train(message: Message, context: Context) -> Message:
    """Move the model by what this partition draws in this round."""
    partition = note(message, context)
    draws = np.random.default_rng([partition, message.content["config"]["server-round"]])
    model = [
        0.9 * array + draws.standard_normal(array.shape).astype(np.float32)
        for array in message.content["arrays"].to_numpy_ndarrays()
    ]
    metrics = MetricRecord({"loss": draws.random(), "num-examples": 1 + partition})
    content = RecordDict({"arrays": ArrayRecord(model), "metrics": metrics})
    return Message(content, reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    """Measure the model."""
    partition = note(message, context)
    norm = float(
        sum(np.abs(array).sum() for array in message.content["arrays"].to_numpy_ndarrays())
    )
    metrics = MetricRecord({"norm": norm * (1 + partition), "num-examples": 3 + partition})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
