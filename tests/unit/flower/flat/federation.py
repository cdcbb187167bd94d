"""Runs a strategy with the flat format above nodes in memory."""

from __future__ import annotations

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from hierfl.flower import onebit
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder


def federate(strategy, first, fit, mods=(), rounds=12) -> list[np.ndarray]:
    app = ClientApp(mods=[*mods, onebit()])

    @app.train()
    def train(message, context):
        arrays = ArrayRecord(fit(message.content["arrays"].to_numpy_ndarrays(), context.node_id))
        content = RecordDict({"arrays": arrays, "m": MetricRecord({"num-examples": 1})})
        return Message(content, reply_to=message)

    nodes = {f"n{n}": RequestResponder(app, Context(1, n, {}, RecordDict(), {})) for n in (1, 2)}
    return strategy.start(MemoryGrid(nodes), ArrayRecord(first), rounds).arrays.to_numpy_ndarrays()
