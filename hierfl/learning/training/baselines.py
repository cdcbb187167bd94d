"""Computes trivial baselines, recalls and the confusion matrix from an evaluation's sums."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from hierfl.learning.training.baseline_counter import count_task_classes
from hierfl.learning.training.tasks import NextToken, Regression, Segmentation, Task
from hierfl.protocol.baseline_sums import MAX_CONFUSION_CLASSES, MAX_COUNTED_CLASSES, BaselineSums
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.records.baseline import Baseline, BaselineRecord, ClassCounts
from hierfl.units import DAY_S

_RELATIVE_ROUNDING_ERROR = 1e-13
"""A variance below this fraction of the sum of squares is a rounding error, and counts as 0."""


def compute_baselines(
    task: Task, evaluation: EvaluationSums, metrics: Mapping[str, float | None], round_: int
) -> BaselineRecord:
    """Return what trivial answers score on the samples of an evaluation, and its class counts.

    Args:
        task: the task.
        evaluation: the sums over all samples, from the cloud or from all devices.
        metrics: the model's metrics; a baseline has only metrics that the model has too.
        round_: the round whose model was evaluated.
    """
    record = BaselineRecord(round=round_)
    sums = evaluation.baseline
    examples = float(evaluation.sums["examples"])
    if sums and ("examples" not in sums or sums["examples"][0] != examples):
        record.notes.append("A baseline is left out, since some devices sent no counts for it.")
        sums = {}
    if isinstance(task, Regression):
        record.baselines += _compute_regression_baselines(task, evaluation, sums)
    elif count_task_classes(task) > MAX_COUNTED_CLASSES:
        record.notes.append(
            f"With more than {MAX_COUNTED_CLASSES:,} classes, there is no baseline, recall or "
            "confusion matrix."
        )
    elif "targets" in sums:
        _add_class_results(record, task, sums, metrics)
    elif "zero_squared" in sums and "zero_absolute" in sums:
        errors = {"mse": sums["zero_squared"][0], "mae": sums["zero_absolute"][0]}
        means = {name: error / examples for name, error in errors.items()}
        record.baselines.append(_make_baseline("the mean of the training samples", means))
    for baseline in record.baselines:
        baseline.metrics = {name: v for name, v in baseline.metrics.items() if name in metrics}
    record.baselines = [baseline for baseline in record.baselines if baseline.metrics]
    if not record.baselines and not record.notes:
        record.notes.append("No trivial baseline is known for this task and its data.")
    return record


def _make_baseline(rule: str, scores: Mapping[str, float]) -> Baseline:
    """Return a baseline without its undefined scores, such as the r2 of equal targets."""
    defined = {name: float(value) for name, value in scores.items() if math.isfinite(value)}
    return Baseline(rule=rule, metrics=defined)


def _compute_regression_baselines(
    task: Task, evaluation: EvaluationSums, sums: BaselineSums
) -> list[Baseline]:
    """Return the scores of earlier values, if the samples are forecasts, and of the mean."""
    values = evaluation.sums.get("values")
    squares = evaluation.sums.get("squares")
    if values is None or squares is None or values.shape != squares.shape or not values.size:
        return []
    examples = float(evaluation.sums["examples"])
    variation = squares - values**2 / examples
    variation = np.where(variation > _RELATIVE_ROUNDING_ERROR * squares, variation, 0.0)

    def score(squared_errors: np.ndarray) -> dict[str, float]:
        r2 = (1 - squared_errors / variation).mean() if variation.all() else math.nan
        return {"mse": squared_errors.mean() / examples, "r2": r2}

    baselines = []
    rules = {"last": "the last value"}
    covered, found = sums.get("day_counts", np.zeros(2))
    if covered == examples and 2 * found > examples:
        lead_s = ((task.config.data.horizon or 1) - 0.5) * (task.facts.time_step_s or 0)
        days = math.ceil(lead_s / DAY_S)
        rules["day"] = f"the value {f'{days} days' if days > 1 else 'one day'} earlier"
    for name, rule in rules.items():
        if f"{name}_absolute" in sums and np.shape(sums.get(f"{name}_squared", ())) == values.shape:
            mae = sums[f"{name}_absolute"].mean() / examples
            scores = score(sums[f"{name}_squared"]) | {"mae": mae}
            baselines.append(_make_baseline(rule, scores))
    return [*baselines, _make_baseline("the mean", score(variation))]


def _add_class_results(
    record: BaselineRecord, task: Task, sums: BaselineSums, metrics: Mapping[str, float | None]
) -> None:
    """Add the score of the most frequent class, and the counts of each class, to a record."""
    classes = count_task_classes(task)
    targets = sums["targets"]
    total = targets.sum()
    if not classes or len(targets) != classes or not 0 < total < math.inf:
        return
    labels = task.facts.labels
    has_names = bool(labels) and isinstance(labels[0], str) and not isinstance(task, NextToken)
    names = [str(name) for name in (labels if has_names else range(classes))]
    noun = "token" if isinstance(task, NextToken) else "class"
    rule = f"the most frequent {noun}, {names[targets.argmax()]}"
    scores = {"accuracy": targets.max() / total}
    if isinstance(task, Segmentation):  # the IoU of all other classes is 0
        scores["mean_iou"] = scores["accuracy"] / np.count_nonzero(targets)
    record.baselines.append(Baseline(rule=rule, metrics=scores))
    if isinstance(task, NextToken):
        return

    unit = "pixel" if isinstance(task, Segmentation) else "sample"
    hits = sums.get("hits")
    if hits is None or hits.shape != targets.shape or not _match_accuracy(sums, metrics):
        record.notes.append(
            "Recall and confusion matrix are left out: the task's metrics do not come from the "
            "largest output of one call of the model."
        )
        return
    confusion = None
    if classes > MAX_CONFUSION_CLASSES:
        record.notes.append(
            f"With more than {MAX_CONFUSION_CLASSES} classes, there is no confusion matrix."
        )
    elif len(sums.get("confusion", ())) == classes * classes:
        confusion = sums["confusion"].reshape(classes, classes).astype(int).tolist()
    predictions = sums.get("predictions", np.zeros(0))
    # A model with more outputs than classes can make predictions that no class counts.
    has_predictions = len(predictions) == classes and predictions.sum() == total
    record.classes = ClassCounts(
        names=names,
        unit=unit,
        targets=targets.astype(int).tolist(),
        hits=hits.astype(int).tolist(),
        confusion=confusion,
        predictions=predictions.astype(int).tolist() if has_predictions else None,
    )


def _match_accuracy(sums: BaselineSums, metrics: Mapping[str, float | None]) -> bool:
    """Return whether the counted hits give the task's accuracy, which a subclass may redefine."""
    accuracy = metrics.get("accuracy")
    if accuracy is None:
        return True
    return bool(abs(accuracy * sums["targets"].sum() - sums["hits"].sum()) < 0.5)
