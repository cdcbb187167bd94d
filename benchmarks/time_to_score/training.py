"""Trains a recipe in one process, and scores models. What is learnt depends on no link or fleet."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from flwr.common import FitIns, ndarrays_to_parameters, parameters_to_ndarrays

from benchmarks.time_to_score.conditions import DEVICES
from benchmarks.time_to_score.flower_fedavg import LocalStepsClient, make_strategy
from benchmarks.time_to_score.recipes import FLOWER, MUON, Recipe, make_config
from hierfl.cloud.training import CloudTraining
from hierfl.cloud.views.base import View
from hierfl.config import CLOUD, Config
from hierfl.deploy.launcher.in_process import run_with_loaded_data
from hierfl.learning.training.node_data import NodeData, load_node_data, require_facts
from hierfl.learning.training.setup import build_flat_model, prepare_evaluation_samples
from hierfl.learning.training.shared_data import make_shared_data_trainers
from hierfl.link.memory_grid import MemoryGrid

SCORING_BATCH = 500

ModelObserver = Callable[[int, np.ndarray], bool]
"""Gets a round and the weights after it, float32[d], and returns whether the run should stop."""


class Scorer:
    """Computes the accuracy of weights on a seed's held-out samples, or on the test set."""

    def __init__(self, seed: int, is_test: bool) -> None:
        config = make_config(Recipe(MUON), seed)
        data = load_node_data(config)
        facts = require_facts(data)
        if is_test:
            whole = make_config(Recipe(MUON), seed, ["data.validation=0"])
            data = load_node_data(whole)
        samples = prepare_evaluation_samples(config, data, facts)
        assert samples is not None
        self._inputs, self._labels = samples.get_batch(torch.arange(len(samples)))
        self._model = build_flat_model(config, data.task, facts)

    def compute_accuracy(self, weights: np.ndarray) -> float:
        """Return the share of the samples that a model, float32[d], classifies correctly."""
        self._model.weights[:] = weights
        with torch.no_grad():
            outputs = [self._model.module(part) for part in self._inputs.split(SCORING_BATCH)]
        return int((torch.cat(outputs).argmax(1) == self._labels).sum()) / len(self._labels)


load_scorer = cache(Scorer)


@contextmanager
def observe_cloud(on_model: ModelObserver) -> Iterator[None]:
    """Show each model of a cloud in this process; round 0 is shown when `wall_s` starts."""
    on_opened = CloudTraining._on_round_opened
    on_trained = CloudTraining._on_round_trained

    def show_start(cloud: CloudTraining) -> None:
        on_opened(cloud)
        if cloud._state.round == 1:
            on_model(0, cloud._state.base)

    def show_model(cloud: CloudTraining, result: Any) -> None:
        if on_model(result.round, cloud._state.base):
            cloud._selection.stop_reason = "the benchmark needs no further round"
        on_trained(cloud, result)

    with patch.multiple(CloudTraining, _on_round_opened=show_start, _on_round_trained=show_model):
        yield


def train_recipe(recipe: Recipe, seed: int, on_model: ModelObserver) -> None:
    """Train without a network; without late ballots, this gives the models of a real run."""
    if recipe.algorithm == FLOWER:
        config = make_config(recipe, seed)
        train_with_flower(recipe, config, load_node_data(config), on_model)
    else:
        config = make_config(recipe, seed, ["runtime=memory"])
        train_with_hierfl(config, load_node_data(config), on_model)


def train_with_hierfl(config: Config, data: NodeData, on_model: ModelObserver) -> None:
    """Run a topology with `runtime: memory`."""
    with tempfile.TemporaryDirectory() as out, observe_cloud(on_model):
        run_with_loaded_data(
            config,
            Path(out),
            View(),
            dict.fromkeys([CLOUD, *DEVICES], data),
            require_facts(data),
            lambda parent, children: MemoryGrid(children),
            lambda edge, record: None,
        )


def train_with_flower(
    recipe: Recipe, config: Config, data: NodeData, on_model: ModelObserver
) -> None:
    """Call Flower's clients one after the other, and its strategy."""
    trainers = make_shared_data_trainers(config, DEVICES, data, CLOUD)
    clients = [LocalStepsClient(recipe, config, name, trainers[name]) for name in DEVICES]
    initial = trainers[DEVICES[0]].model.weights.copy()
    strategy = make_strategy(recipe, initial, on_model)
    parameters: Any = ndarrays_to_parameters([initial])
    for round_ in range(1, recipe.rounds + 1):
        request = FitIns(parameters, {"round": round_})
        results: Any = [(None, client.to_client().fit(request)) for client in clients]
        parameters, _ = strategy.aggregate_fit(round_, results, [])
        if on_model(round_, parameters_to_ndarrays(parameters)[0]):
            return
