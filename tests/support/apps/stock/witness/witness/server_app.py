"""witness: the ServerApp."""

import json
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MessageType, MetricRecord, RecordDict
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Ask all nodes once, then run two rounds of FedAvg; write what has been seen."""
    told = ask(grid, context.run_config["nodes"]) if context.run_config["asks"] else {}

    def norm(number: int, arrays: ArrayRecord) -> MetricRecord:
        return MetricRecord({"norm": float(sum(np.abs(a.numpy()).sum() for a in arrays.values()))})

    start = ArrayRecord([np.zeros((3, 4), np.float32), np.ones(4, np.float32)])
    result = FedAvg().start(grid, start, num_rounds=2, evaluate_fn=norm)
    told |= {
        "arrays": [array.numpy().tolist() for array in result.arrays.values()],
        "train": {str(n): dict(m) for n, m in result.train_metrics_clientapp.items()},
        "evaluate": {str(n): dict(m) for n, m in result.evaluate_metrics_clientapp.items()},
        "own": {str(n): dict(m) for n, m in result.evaluate_metrics_serverapp.items()},
    }
    Path(context.run_config["results"]).write_text(json.dumps(told))


def ask(grid: Grid, nodes: int) -> dict[str, object]:
    """Return how many nodes there are, who replies under which id, and the errors."""
    while len(ids := list(grid.get_node_ids())) < nodes:
        time.sleep(0.2)
    arrays = ArrayRecord([np.arange(3.0)])
    asked = [Message(RecordDict({"arrays": arrays}), node, MessageType.QUERY) for node in ids]
    replies = list(grid.send_and_receive(asked))
    good = [reply for reply in replies if reply.has_content()]
    errors = [reply.error for reply in replies if reply.has_error()]
    return {
        "nodes": len({*ids}),
        "replies": len(replies),
        "rows": sorted(reply.content["metrics"]["rows"] for reply in good),
        "same ids": all(r.metadata.src_node_id == r.content["metrics"]["node"] for r in good),
        "returned": [reply.content["arrays"]["0"].numpy().tolist() for reply in good],
        "errors": [[error.code, "KeyError" in error.reason] for error in errors],
    }
