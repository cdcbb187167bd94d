"""Nodes in memory whose app is a function of arrays."""

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from hierfl.flower import onebit
from hierfl.flower.compression.grid import CompressedGrid
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.responder import RequestResponder


def draw(seed, shape=(60, 50), dtype="f4"):
    return np.random.default_rng(seed).normal(size=shape).astype(dtype)


def rms(values):
    return float(np.sqrt(np.mean(np.square(values, dtype=float))))


class Federation:
    """Nodes that reply with `fit(index, arrays)`; `seen` has what each got last.

    Attributes:
        link: the nodes' own grid.
        grid: the same with compression.
    """

    def __init__(
        self,
        fit,
        count=2,
        mods=lambda index: [onebit()],
        weigh=lambda index: index + 1,
        exact_arrays=None,
        end_class=ServerEnd,
    ):
        self._weigh = weigh
        self.seen = {}
        self.contexts = [Context(1, index, {}, RecordDict(), {}) for index in range(count)]
        self.link = MemoryGrid(
            {
                f"n{index}": RequestResponder(self._make_app(fit, index, mods(index)), context)
                for index, context in enumerate(self.contexts)
            }
        )
        self.server = end_class(exact_arrays=exact_arrays)
        self.grid = CompressedGrid(self.link, self.server)
        self.nodes = sorted(self.link.get_node_ids())

    def _make_app(self, fit, index, mods):
        def answer(message, context):
            assert not context.state and not any("hierfl" in key for key in message.content)
            self.seen[index] = message.content["arrays"].to_numpy_ndarrays()
            arrays = fit(index, message.content["arrays"].to_numpy_ndarrays())
            record = ArrayRecord([np.asarray(array) for array in arrays])
            metrics = MetricRecord({"num-examples": self._weigh(index)})
            return Message(RecordDict({"arrays": record, "metrics": metrics}), reply_to=message)

        app = ClientApp(mods=mods)
        app.train()(answer)
        app.evaluate()(answer)
        return app

    def make_messages(self, models, kind="train"):
        """Return messages with a list of arrays for all nodes, or with {index: arrays}."""
        if not isinstance(models, dict):
            models = dict.fromkeys(range(len(self.nodes)), models)
        return [
            Message(RecordDict({"arrays": ArrayRecord(list(arrays))}), self.nodes[index], kind)
            for index, arrays in models.items()
        ]

    def exchange(self, models, kind="train", averagers=None):
        """Return the arrays of each reply; `averagers` are edges, by the indices of their nodes."""
        messages = self.make_messages(models, kind)
        if averagers:
            requests = self.server.encode_requests(messages)
            replies = self.link.send_and_receive(messages)
            for indices, averager in averagers.items():
                averager.average(messages, [replies[index] for index in indices], "num-examples")
            assert all(map(self.server.decode_reply, replies, requests))
        else:
            replies = self.grid.send_and_receive(messages)
        assert not [reply.error.reason for reply in replies if reply.has_error()]
        assert all({*reply.content} == {"arrays", "metrics"} for reply in replies)
        return [reply.content["arrays"].to_numpy_ndarrays() for reply in replies]

    def count_bytes(self, direction):
        return self.link.ledger.total(direction).payload
