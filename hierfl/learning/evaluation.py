"""Computes the metrics of a model on samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite, nan
from typing import Any

import torch

from hierfl.config import Config
from hierfl.config.sections import Evaluate
from hierfl.errors import ConfigError
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.models import evaluating
from hierfl.learning.processor import keyed, moved
from hierfl.learning.samples import Samples, drawing
from hierfl.learning.tasks import Reconstruction, Sums, Task
from hierfl.learning.user_code import guard
from hierfl.protocol.evaluated import Evaluated

Figures = Mapping[str, float]
"""The loss and the task's metrics, by name; empty if the model was not evaluated."""

LEAST = 64
"""The smallest batch size of an evaluation."""

MOST_CHECKED = 64
"""The most samples with which metrics are checked before a run."""

TRIED = 5000
"""The most samples of a device that decide which errors are unusual."""


def evaluation_size(batch_size: int) -> int:
    """Return the batch size of evaluations, given that of the training.

    A gradient needs the outputs of all layers, an evaluation those of a few at a time. So a batch
    can be four times as large with the same memory, which takes a third less processor time.
    """
    return max(LEAST, 4 * batch_size)


def evaluate(task: Task, model: FlatModel, samples: Samples, size: int = LEAST) -> dict[str, float]:
    """Return the metrics of a model on all samples; see `metric_sums`."""
    return figures_of(task, metric_sums(task, model, samples, size))


def metric_sums(
    task: Task, model: FlatModel, samples: Samples, size: int = LEAST
) -> dict[str, torch.Tensor]:
    """Return a task's metrics and its loss as sums over all samples, float64.

    The model is in evaluation mode meanwhile.

    Args:
        task: defines the metrics.
        model: the model.
        samples: the samples, prepared for the model.
        size: the batch size.

    Raises:
        UserCodeError: if the user's code fails.
        ConfigError: if the task's metrics are invalid.
    """
    total: dict[str, torch.Tensor] = {}
    model.enter()
    with (
        evaluating(model.module),
        torch.no_grad(),  # a tensor that the module keeps may be used in training
        drawing(0, user_code=samples.reads),
        keyed(0, model.device),
        guard("the metrics"),
    ):
        for batch in samples.chunks(size):
            for name, value in _batch_sums(task, model, moved(batch, model.device)).items():
                part = _summand(name, value)
                if name in total and total[name].shape != part.shape:
                    raise ConfigError("task", f"the shape of the sum {name!r} changes")
                total[name] = total[name] + part if name in total else part
    return total


def check_metrics(
    task: Task, model: FlatModel, samples: Samples, evaluate: Evaluate
) -> dict[str, torch.Tensor]:
    """Compute the metrics of a few samples before a run, and return their sums.

    Args:
        task: defines the metrics.
        model: the model.
        samples: the samples for evaluation, prepared for the model.
        evaluate: the settings, with a metric that the task must have if models are compared.

    Raises:
        ConfigError: if the task does not have it, or if its metrics are invalid.
        UserCodeError: if the user's code fails.
    """
    step = -(-len(samples) // MOST_CHECKED)  # some of all classes, if they are sorted
    sums = metric_sums(task, model, samples.take(torch.arange(0, len(samples), step)))
    figures = figures_of(task, sums)
    if evaluate.compares and evaluate.metric not in figures:
        known = ", ".join(figures)
        raise ConfigError(
            "evaluate.metric", f"the task has no metric {evaluate.metric!r}; it has {known}"
        )
    return sums


def _batch_sums(task: Task, model: FlatModel, batch: Any) -> dict[str, Any]:
    """Return the metrics of a batch, and its loss.

    Raises:
        ConfigError: if the task has no metrics, or if they are invalid.
    """
    try:
        found = task.metrics(model.module, batch)
    except NotImplementedError:
        if type(task).metrics is not Task.metrics:
            raise
        raise ConfigError(
            "task", f"{type(task).__name__} defines no metrics",
            'Implement metrics(model, batch), which returns sums and "examples".',
        ) from None  # fmt: skip
    if not isinstance(found, Mapping) or not all(isinstance(name, str) for name in found):
        raise ConfigError("task", f"metrics must return {{name: sum}}, not {found!r:.200}")
    if "examples" not in found:
        raise ConfigError("task", "metrics must return the number of samples as 'examples'")
    examples = float(_summand("examples", found["examples"]))
    if not examples > 0:
        raise ConfigError("task", f"metrics returned {found['examples']} as 'examples'")
    if "loss" in found:
        return dict(found)
    return {**found, "loss": task.loss(model.module, batch).cpu().double() * examples}


def _summand(name: str, value: Any) -> torch.Tensor:
    """Return a metric's sum over a batch, float64."""
    try:
        return torch.as_tensor(value).detach().cpu().double()
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError("task", f"the metric {name!r} is not a number: {value!r:.200}") from None


def figures_of(task: Task, sums: Sums) -> dict[str, float]:
    """Return the metrics that a task computes from sums over all samples.

    Raises:
        UserCodeError: if the user's code fails.
        ConfigError: if its result is invalid.
    """
    with guard("compute"):
        figures = task.compute(sums)
        try:
            return {str(name): float(value) for name, value in figures.items()}
        except (AttributeError, TypeError, ValueError, RuntimeError):
            raise ConfigError(
                "task", f"compute must return {{name: number}}, not {figures!r:.200}"
            ) from None


def figures_at_devices(task: Task, found: Evaluated) -> dict[str, float]:
    """Return the metrics from the devices' sums; see `figures_of`."""
    return figures_of(task, {name: torch.from_numpy(v) for name, v in found.sums.items()})


def threshold(task: Task, model: FlatModel, parts: Sequence[Samples]) -> float | None:
    """Return the error that one in a hundred samples exceeds; None: no rows are reconstructed.

    Args:
        task: the task.
        model: its model.
        parts: the training samples of some devices, prepared for the model.
    """
    if not parts or not isinstance(task, Reconstruction) or not task.facts.columns:
        return None
    model.enter()
    with evaluating(model.module), torch.no_grad(), drawing(0, user_code=False), guard("scores"):
        batches = (part.batch(torch.arange(0, len(part), 1 + len(part) // TRIED)) for part in parts)
        scores = [task.scores(model.module, moved(batch, model.device)) for batch in batches]
    errors = [one["mse"].float().cpu() for one in scores if "mse" in one]
    found = float(torch.cat(errors).quantile(0.99)) if errors else nan
    return found if isfinite(found) else None


def evaluates_at_devices(config: Config, test: Samples | None) -> bool:
    """Return whether devices evaluate the models.

    Args:
        config: the configuration.
        test: the cloud's test samples, or None.

    Raises:
        ConfigError: if the cloud must evaluate, but has no test samples.
    """
    if config.evaluate.at == "cloud" and test is None:
        raise ConfigError(
            "evaluate.at",
            "the cloud has no data for evaluation",
            "Put data into its data.root, or let devices hold out a part of theirs: "
            "evaluate: {at: devices}, data: {validation: 0.1}.",
        )
    if config.privacy is not None and test is None:  # devices must not send exact metrics
        if config.evaluate.compares:
            raise ConfigError(
                "evaluate",
                "models must be compared, but privacy does not let devices send metrics",
                "Put data into the cloud's data.root.",
            )
        return False
    if not config.data.is_own:
        if test is None and (config.evaluate.compares or config.devices_evaluate):
            raise no_evaluation_data()
        return config.devices_evaluate
    at_devices = config.evaluate.at == "devices" or bool(config.personal) or test is None
    if at_devices and config.overlap.rounds:
        raise ConfigError(
            "overlap.rounds",
            "should be 0: the cloud has no data for evaluation, and devices are one base behind",
            "Put data into the cloud's data.root.",
        )
    return at_devices


def no_evaluation_data() -> ConfigError:
    """Return the error for a run that must compare models, but has no data for evaluation."""
    return ConfigError(
        "evaluate",
        "models must be compared, but there are no data for their evaluation",
        "Set data.validation: 0.1, or `test` of the data set, or put data into the cloud's "
        "data.root.",
    )
