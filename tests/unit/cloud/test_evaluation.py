"""What devices send about a model becomes the metrics of a round."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import numpy as np

from hierfl.cloud.evaluation import ModelEvaluation, ModelEvaluator
from hierfl.cloud.initial_state import FormerModel
from hierfl.config import load_config
from hierfl.learning.training.tasks import Classification
from hierfl.protocol.evaluation_sums import EvaluationSums


def test_a_metric_of_devices_may_have_the_name_of_a_summary_key() -> None:
    found: list[ModelEvaluation] = []
    model = SimpleNamespace(use=lambda base: None)
    initial: Any = SimpleNamespace(
        task=Classification(), model=model, test_samples=None, former=FormerModel()
    )
    state: Any = SimpleNamespace(base=None, buffers=np.zeros(0))
    config = load_config(None, ["evaluate.at=devices", "data.partition.kind=own"])
    devices = ModelEvaluator(config, initial, found.append)
    sums = {"examples": 2, "loss": 1, "accuracy": 2, "rounds": 4, "steps": 4}
    evaluated = EvaluationSums({name: np.array(float(n)) for name, n in sums.items()}, 0.0)
    devices.start_evaluation(3, state)
    devices.collect_device_evaluations(
        cast(
            Any, SimpleNamespace(evaluated=(evaluated, "east"), evaluation_group=None, state=state)
        )
    )
    metrics = {"loss": 0.5, "accuracy": 1.0, "rounds": 2.0, "steps": 2.0}
    assert [(record.round, record.metrics) for record in found] == [(3, metrics)]
