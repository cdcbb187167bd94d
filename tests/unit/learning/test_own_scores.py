"""The `scores` of a user's task get new samples in a batch like the batches of the training."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from torch import nn

from hierfl.config import load_config
from hierfl.datastats.facts import Facts
from hierfl.errors import ConfigError
from hierfl.learning.inference.predictor import TorchPredictor
from hierfl.learning.training.tasks import Task

CONFIG = load_config(None, ["data.standardize=none"])
FACTS = Facts(9, (3,), "float32", target_shape=(1,))
ROWS = np.arange(12, dtype=np.float32).reshape(4, 3)


class Errors(Task):
    def scores(self, model, batch):
        inputs, targets = batch
        return {"first": model(inputs)[:, 0], "error": (model(inputs) - targets)[:, 0]}


class First(Task):
    def scores(self, model, batch):
        return {"sum": model(batch[0]).reshape(-1, 3).sum(1)}


def scores(kind: type[Task], facts: Facts) -> dict[str, list[float]]:
    task = kind()
    task.config, task.facts = CONFIG, facts
    found = TorchPredictor(nn.Identity(), task, CONFIG, facts).scores(ROWS)
    return {name: values.tolist() for name, values in found.items()}


def test_scores_that_depend_on_unknown_targets_are_not_numbers() -> None:
    found = scores(Errors, FACTS)
    assert found["first"] == [0, 3, 6, 9] and np.isnan(found["error"]).all()


def test_there_is_a_value_for_each_sample_or_an_error() -> None:
    assert scores(First, replace(FACTS, target_shape=(), labels=(0, 1)))["sum"] == [3, 12, 21, 30]
    with pytest.raises(ConfigError, match=r"sum with the shape \(1,\) for a batch of 4"):
        scores(First, replace(FACTS, target_shape=None))
