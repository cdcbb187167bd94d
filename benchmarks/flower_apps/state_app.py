"""The Flower app of `app_state.py`; its node has a state in the second half of the run."""

from __future__ import annotations

import json
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

client = ClientApp()
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    """Return another model after a second."""
    end = time.monotonic() + 1
    (weights,) = message.content.array_records["arrays"].to_numpy_ndarrays()
    arrays = ArrayRecord([weights + 1])
    if message.content["config"]["keeps"]:
        context.state["personal"] = arrays
    time.sleep(max(0, end - time.monotonic()))
    return Message(RecordDict({"arrays": arrays}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Write the seconds of the rounds without and with a state into `seconds.json`."""
    (node,) = grid.get_node_ids()
    arrays = ArrayRecord([np.zeros(int(context.run_config["parameters"]), np.float32)])
    seconds: dict[bool, list[float]] = {False: [], True: []}
    for keeps, times in seconds.items():
        for _ in range(int(context.run_config["rounds"])):
            began = time.monotonic()
            content = RecordDict({"arrays": arrays, "config": ConfigRecord({"keeps": keeps})})
            (reply,) = grid.send_and_receive([Message(content, node, "train")])
            arrays = reply.content.array_records["arrays"]
            times.append(time.monotonic() - began)
    Path("seconds.json").write_text(json.dumps([*seconds.values()]))
