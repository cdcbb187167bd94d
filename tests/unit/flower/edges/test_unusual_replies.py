"""Masks, damaged replies and no examples, with the Message API and own edge strategies."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server import strategy as older
from flwr.serverapp import strategy as current

from hierfl.errors import RunFailed
from hierfl.flower.edges.cluster import ClusterClientApp, EdgeSettings
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder

MODEL = np.array([0.0, -np.inf, np.nan])
STRATEGIES = [None, older.FedAvg, older.FedMedian, current.FedMedian]


def ask_cluster(arrays, examples, strategy=None, kind="train"):
    """Return an edge's reply, if each of its devices returns one of the arrays."""
    app = ClientApp()

    @app.train()
    @app.evaluate()
    def answer(message, context):
        content = RecordDict({"metrics": MetricRecord({"num-examples": examples, "loss": 0.5})})
        if kind == "train":
            content["arrays"] = ArrayRecord({"0": arrays[context.node_config["index"]]})
        return Message(content, reply_to=message)

    contexts = [Context(1, 0, {"index": index}, RecordDict(), {}) for index in range(len(arrays))]
    grid = MemoryGrid(
        {f"d{n}": RequestResponder(app, context) for n, context in enumerate(contexts)}
    )
    request = Message(RecordDict({"arrays": ArrayRecord([MODEL])}), 0, kind)
    return ClusterClientApp(grid, EdgeSettings(strategy=strategy))(request, contexts[0]).content


@pytest.mark.parametrize("kind", ["train", "evaluate"])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_cluster_without_examples_reports_none(strategy, kind):
    reply = ask_cluster([Array(MODEL)] * 2, 0, strategy, kind)
    assert dict(reply["metrics"]) == {"num-examples": 0, "loss": 0.5}


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_mask_is_kept_and_a_damaged_reply_left_out(strategy):
    arrays = [Array(MODEL + step) for step in (9, 1, 3)]
    arrays[0].data = arrays[0].data[:-3]
    reply = ask_cluster(arrays, 5, strategy)
    np.testing.assert_equal(reply["arrays"]["0"].numpy(), MODEL + 2)
    assert reply["metrics"]["num-examples"] == 10


def test_a_mask_does_not_hide_that_an_app_has_diverged():
    with pytest.raises(RunFailed, match="not finite"):
        ask_cluster([Array(MODEL - np.inf)] * 2, 5)
