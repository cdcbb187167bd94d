"""The trained model that a device or an edge keeps, in a model folder."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from hierfl.config import Config
from hierfl.learning.evaluation import threshold
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.model_file import to_safetensors
from hierfl.learning.model_folder import write_model
from hierfl.learning.predict_tables import remembered
from hierfl.learning.prepare import Prepared, Standard
from hierfl.learning.setup import facts_for, model_for
from hierfl.learning.tasks import make_task
from hierfl.learning.trainer import Trainer
from hierfl.protocol.facts import Facts
from hierfl.protocol.vectors import model_hash


def of_device(folder: Path, config: Config, trainer: Trainer, rounds: int) -> None:
    """Write the model of a device.

    Args:
        folder: the folder, which is replaced.
        config: the configuration.
        trainer: has the model.
        rounds: the number of rounds after which it was the global model.

    Raises:
        HierflError: if it cannot be written; the former one is unchanged then.
    """
    facts = trainer.task.facts
    if config.data.standardize == "device" and isinstance(trainer.samples, Prepared):
        standard = trainer.samples.standard
        if isinstance(standard, Standard):
            facts = replace(facts, inputs=standard.moments(trainer.examples))
    config = remembered(config, folder.stem, facts)  # the next files of this device are alike
    unusual = threshold(trainer.task, trainer.model, [trainer.samples])
    _write(folder, config, trainer.model, facts, rounds, unusual)


def of_edge(
    folder: Path,
    config: Config,
    facts: bytes,
    rounds: int,
    weights: np.ndarray,
    buffers: np.ndarray,
) -> None:
    """Write the model of an edge, in a process that has read no configuration yet.

    Args:
        folder: the folder, which is replaced.
        config: the configuration.
        facts: the facts about all nodes' data; b"": all nodes have the same data set.
        rounds: see `of_device`.
        weights: the parameters, float32[d].
        buffers: the buffers, float32[b].

    Raises:
        HierflError: see `of_device`; also if the model cannot be built here.
    """
    task, known = make_task(config), Facts.from_bytes(facts) if facts else None
    model = model_for(config, task, known or facts_for(config)[1])
    model.use(weights)
    model.set_buffers(buffers)
    _write(folder, config, model, task.facts, rounds)


def _write(
    folder: Path, config: Config, model: FlatModel, facts: Facts, rounds: int,
    unusual: float | None = None,
) -> None:  # fmt: skip
    model.enter()
    about = {"round": rounds, "metrics": {}, "model_sha256": model_hash(model.weights)}
    if unusual is not None:
        about["threshold"] = unusual
    write_model(folder, to_safetensors(model.module), config, facts, about)
