"""Collects the sums for trivial baselines and the confusion matrix during an evaluation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from hierfl.learning.data.preprocessing import PreparedSamples
from hierfl.learning.data.samples import Batch, SampleSet, WindowSamples
from hierfl.learning.data.statistics import IGNORE_INDEX
from hierfl.learning.data.token_batches import list_token_parts, read_token_batch
from hierfl.learning.models.builder import select_main_output
from hierfl.learning.models.outputs import expand_one_logit
from hierfl.learning.training.naive_forecasts import sum_naive_errors
from hierfl.learning.training.tasks import (
    Classification,
    MetricSums,
    NextToken,
    Reconstruction,
    Regression,
    Segmentation,
    Task,
    predicts_one_class,
    sum_mean_errors,
)
from hierfl.protocol.baseline_sums import MAX_CONFUSION_CLASSES, MAX_COUNTED_CLASSES, BaselineSums


def count_task_classes(task: Task) -> int:
    """Return the number of classes or tokens of a built-in task or its subclass; otherwise 0."""
    facts = task.facts
    if isinstance(task, NextToken):
        return 256 if facts.dtype == "uint8" else (facts.highest or 0) + 1
    return facts.classes if predicts_one_class(task) or isinstance(task, Segmentation) else 0


class BaselineCounter:
    """Collects, during one evaluation, the sums needed to score trivial predictors (baselines).

    The predictions are taken from the model's call in `Task.metrics`, so that the model runs only
    once per batch. A subclass may use other batches than its base class; then there are no sums.

    Args:
        task: the task that is evaluated.
        samples: the samples of the evaluation, prepared for the model.
    """

    def __init__(self, task: Task, samples: SampleSet) -> None:
        self._task = task
        self._samples = samples
        self._classes = count_task_classes(task)
        self._counts_classes = 0 < self._classes <= MAX_COUNTED_CLASSES
        self._sums: dict[str, npt.NDArray[np.float64]] = {}
        self._has_all_batches = True
        self._has_all_predictions = isinstance(task, Classification | Segmentation)

    @contextmanager
    def watch_batch(self, module: nn.Module, batch: Batch) -> Iterator[None]:
        """Count a batch, with the predictions that `module` makes within the block."""
        outputs: list[Any] = []
        hook = None
        is_scripted = isinstance(module, torch.jit.ScriptModule)  # these refuse hooks
        if self._counts_classes and self._has_all_predictions and not is_scripted:
            hook = module.register_forward_hook(lambda _, __, output: outputs.append(output))
        try:
            yield
        finally:
            if hook is not None:
                hook.remove()
        if self._counts_classes:
            self._count_classes(batch, select_main_output(outputs[0]) if outputs else None)
        elif isinstance(self._task, Reconstruction):
            self._add_zero_errors(batch)

    def finish(self, metric_sums: MetricSums) -> BaselineSums:
        """Return the sums from which trivial predictors are scored; empty if unavailable.

        `metric_sums` are the results of `Task.metrics`, added up over the same batches.
        """
        if isinstance(self._task, Regression):
            self._add_naive_errors(metric_sums)
        sums = dict(self._sums)
        if not self._has_all_predictions:
            sums.pop("hits", None)
            sums.pop("confusion", None)
            sums.pop("predictions", None)
        is_finite = all(np.isfinite(vector).all() for vector in sums.values())
        if not (sums and is_finite and self._has_all_batches):
            return {}
        return sums | {"examples": np.array([float(metric_sums["examples"])])}

    def _add(self, name: str, values: torch.Tensor) -> None:
        self._sums[name] = self._sums.get(name, 0.0) + values.cpu().double().reshape(-1).numpy()

    def _count_classes(self, batch: Batch, outputs: Any) -> None:
        classes = self._classes
        labels = self._find_labels(batch)
        if labels is None:
            self._has_all_batches = False
            return
        if predicts_one_class(self._task) and isinstance(outputs, torch.Tensor):
            labels = labels.flatten()
            outputs = expand_one_logit(outputs, self._task.model_traits.activation)
        is_known = labels != IGNORE_INDEX
        expected = labels[is_known]
        self._add("targets", torch.bincount(expected, minlength=classes))
        has_scores = isinstance(outputs, torch.Tensor) and outputs.ndim == labels.ndim + 1
        predicted = outputs.argmax(1).cpu() if has_scores else None
        if predicted is None or predicted.shape != labels.shape:
            self._has_all_predictions = False
            return
        predicted = predicted[is_known]
        self._add("hits", torch.bincount(expected[predicted == expected], minlength=classes))
        if classes <= MAX_CONFUSION_CLASSES:
            # A model may have more outputs than there are classes; such predictions have no cell.
            cells = (expected * classes + predicted)[predicted < classes]
            self._add("confusion", torch.bincount(cells, minlength=classes * classes))
        else:
            self._add("predictions", torch.bincount(predicted, minlength=classes)[:classes])

    def _find_labels(self, batch: Batch) -> torch.Tensor | None:
        """Return a batch's class indices, int64 on the CPU; None if it has none."""
        parts = batch if isinstance(batch, tuple | list) else (batch,)
        if isinstance(self._task, NextToken):
            takes_last = self._task.model_traits.takes_last_token
            labels = (
                read_token_batch(batch, takes_last).targets if list_token_parts(batch) else None
            )
        else:
            labels = parts[1] if len(parts) > 1 else None
        if not isinstance(labels, torch.Tensor) or labels.is_floating_point():
            return None
        labels = labels.cpu().long()
        is_valid = (labels == IGNORE_INDEX) | ((labels >= 0) & (labels < self._classes))
        return labels if is_valid.all() else None

    def _add_zero_errors(self, batch: Batch) -> None:
        """Add the errors of answering 0, which is the mean of standardized inputs."""
        inputs = batch[0] if isinstance(batch, tuple | list) else batch
        samples = self._samples
        is_standardized = isinstance(samples, PreparedSamples) and samples.standard is not None
        has_usual_metrics = type(self._task).metrics is Reconstruction.metrics
        if is_standardized and has_usual_metrics:
            squared, absolute = sum_mean_errors(inputs.cpu(), batch)
            self._add("zero_squared", squared)
            self._add("zero_absolute", absolute)

    def _add_naive_errors(self, metric_sums: MetricSums) -> None:
        """Add the errors of forecasts that repeat an earlier value of the target."""
        windows = self._samples
        while isinstance(windows, PreparedSamples):
            windows = windows.samples
        if not isinstance(windows, WindowSamples) or (targets := windows.get_targets()) is None:
            return
        if not windows.horizon:
            return
        expected = targets.double().reshape(len(targets), -1)
        # A subclass may measure its errors in another unit, such as the logarithm of the targets.
        squares = metric_sums.get("squares", torch.zeros(0))
        if squares.shape == expected.shape[1:] and squares.allclose(expected.square().sum(0)):
            for name, values in sum_naive_errors(windows).items():
                self._add(name, values)
