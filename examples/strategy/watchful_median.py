"""An ordinary Flower strategy, which imports nothing of hierfl."""

from collections.abc import Iterable

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import FedMedian


class WatchfulMedian(FedMedian):
    """Takes the median, and reports each edge's distance from it in metrics.jsonl."""

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Return the median of the edges' models, and their distances by name."""
        replies = list(replies)
        models = {  # first, because FedMedian empties the replies
            str(reply.content["edge"]["name"]): _flatten(reply.content.array_records["arrays"])
            for reply in replies
        }
        median, metrics = super().aggregate_train(server_round, replies)
        if median is not None and metrics is not None:
            for edge, model in models.items():
                metrics[f"distance_{edge}"] = float(np.linalg.norm(model - _flatten(median)))
        return median, metrics


def _flatten(model: ArrayRecord) -> np.ndarray:
    return np.concatenate(model.to_numpy_ndarrays(), axis=None)
