"""The devices of a Flower app in memory, below edges or directly below a strategy."""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import Strategy

from hierfl.flower.edges.edge_app import EdgeClientApp
from hierfl.flower.edges.edge_strategy import create_edge_strategy
from hierfl.flower.strategy_checks import DEFAULT_WEIGHT_KEY
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder

SEEN: list[dict[str, Any]] = []


def context(node: int) -> Context:
    return Context(1, node, {}, RecordDict(), {})


def device(index: int, mods: list[Any]) -> RequestResponder:
    """A device with index + 1 examples that moves the model by draws of its own."""
    app = ClientApp(mods=mods)

    @app.train()
    @app.train("special")
    def train(message: Message, context: Context) -> Message:
        config = message.content.config_records["config"]
        SEEN.append(
            {
                "index": index,
                "type": message.metadata.message_type,
                "keys": {*message.content},
                **config,
            }
        )
        draws = np.random.default_rng([index, int(str(config["server-round"]))])
        arrays = message.content.array_records["arrays"].to_numpy_ndarrays()
        arrays = [a + 0.1 * draws.normal(size=a.shape).astype(np.float32) for a in arrays]
        metrics = MetricRecord({"loss": draws.random(), DEFAULT_WEIGHT_KEY: index + 1})
        content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
        return Message(content, reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        (first, *_) = message.content.array_records["arrays"].to_numpy_ndarrays()
        metrics = MetricRecord(
            {"at": float(first.sum()) * (index + 1), DEFAULT_WEIGHT_KEY: index + 2}
        )
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    return RequestResponder(app, context(index))


def at_edge(strategy: Strategy) -> Strategy:
    """Keep a strategy's methods as they are now: an edge has a process of its own."""
    for name in ("configure_train", "configure_evaluate"):
        setattr(strategy, name, getattr(strategy, name))
    return strategy


def tree(sizes: list[int], rounds: int = 1, strategy: Any = None, mods: Any = ()) -> MemoryGrid:
    """Edges with so many devices each; no size: the devices themselves."""
    edges, begin = {}, 0
    for number, size in enumerate(sizes):
        devices = {f"d{i}": device(i, list(mods)) for i in range(begin, begin + size)}
        begin += size
        made = at_edge(strategy() if strategy else create_edge_strategy(None, None, size))
        app = EdgeClientApp(
            f"e{number}", MemoryGrid(devices), made, rounds, 10.0, not strategy, print
        )
        edges[f"e{number}"] = RequestResponder(app, context(number))
    return MemoryGrid(edges)


def flat(count: int, mods: Any = ()) -> MemoryGrid:
    return MemoryGrid({f"d{i}": device(i, list(mods)) for i in range(count)})


def run(grid: MemoryGrid, strategy: Strategy, rounds: int = 3) -> Any:
    start = ArrayRecord([np.zeros((3, 2), np.float32), np.ones(5, np.float32)])
    return strategy.start(grid, start, num_rounds=rounds)


def vector(result: Any) -> np.ndarray:
    return np.concatenate([a.ravel() for a in result.arrays.to_numpy_ndarrays()])
