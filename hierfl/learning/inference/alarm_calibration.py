"""Fits the anomaly score and the threshold of `evaluate.false_alarms` to normal samples."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

from hierfl.errors import ConfigError
from hierfl.learning.data.samples import Batch, SampleSet
from hierfl.learning.inference.alarms import choose_threshold, count_needed_samples
from hierfl.learning.inference.anomaly_scorer import AnomalyScorer
from hierfl.learning.models.builder import use_eval_mode
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.runtime.compute_device import move_batch
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.user_code import guard_user_code
from hierfl.learning.tabular.columns import Array
from hierfl.learning.training.evaluation import compute_anomaly_threshold
from hierfl.learning.training.tasks import Reconstruction, Task

ScoreFunction = Callable[[nn.Module, Batch], dict[str, torch.Tensor]]
"""A function like `Task.scores`."""

MAX_FITTED_VALUES = 2_000_000
"""The number of input values from which the covariance is estimated; it bounds the memory."""

BATCH_SIZE = 64

MIN_DRIFT_SAMPLES = 120
"""Fewer training samples are not checked for drift."""

MAX_DRIFT_SAMPLES = 5000
"""The number of samples from each part of a log that the check for drift scores."""


@dataclass(frozen=True)
class AlarmCalibration:
    """What a model needs to raise alarms.

    Attributes:
        threshold: the `mse` above which a sample raises the alarm; None if unknown.
        scorer: computes `mse`; None: the task does.
        warning: why the share of false alarms may differ from the chosen one; "" for no reason.
    """

    threshold: float | None = None
    scorer: AnomalyScorer | None = None
    warning: str = ""

    @classmethod
    def from_run_info(cls, run_info: Mapping[str, Any]) -> AlarmCalibration:
        """Return the calibration in a `model.json`; raise a ConfigError if that is damaged."""
        stored = run_info.get("anomaly_scorer")
        try:
            scorer = AnomalyScorer.from_json(stored) if stored else None
        except (AttributeError, TypeError, ValueError, RuntimeError) as error:
            raise ConfigError("MODEL", f"model.json is damaged: anomaly_scorer: {error}") from None
        return cls(run_info.get("threshold"), scorer, run_info.get("alarm_warning", ""))

    def to_run_info(self) -> dict[str, Any]:
        """Return the keys for `model.json`."""
        if self.threshold is None:
            return {}
        scorer = self.scorer and self.scorer.to_json()
        return {
            "threshold": self.threshold,
            "alarm_warning": self.warning,
            "anomaly_scorer": scorer,
        }

    def make_score_function(self, task: Task) -> ScoreFunction:
        """Return the function whose `mse` the threshold applies to."""
        if (scorer := self.scorer) is None:
            return task.scores
        has_names = len(task.facts.columns) == len(scorer.mean)
        return lambda model, batch: scorer.score_batch(model, batch, has_names)


def calibrate_alarms(
    task: Task,
    model: FlatModel,
    trained: Sequence[SampleSet],
    held_out: Sequence[SampleSet],
    false_alarms: float | None,
) -> AlarmCalibration:
    """Fit the score to training samples, and the threshold to held-out ones.

    Args:
        task: the task. Pictures, and tasks with their own `scores`, get only a threshold.
        model: the trained model.
        trained: the training samples of one or more devices, prepared for the model.
        held_out: their held-out samples; without any, the training samples stand in.
        false_alarms: the share of normal samples that may raise the alarm; None: the score is the
            task's, and the threshold that of `compute_anomaly_threshold`.
    """
    if false_alarms is None:
        return AlarmCalibration(compute_anomaly_threshold(task, model, trained))
    if not isinstance(task, Reconstruction):
        return AlarmCalibration()
    model.enter()
    with (
        use_eval_mode(model.module),
        torch.no_grad(),
        seeded_rng(0, user_code=True),
        guard_user_code("scores"),
    ):
        scorer = _fit_scorer(task, model, trained)
        score = AlarmCalibration(scorer=scorer).make_score_function(task)
        # More samples than give a thousand false alarms would hardly change the threshold.
        batches = _draw_batches(held_out or trained, math.ceil(1000 / false_alarms))
        scores = _compute_errors(score, model, batches)
        is_one_log = len(trained) == 1 and task.config.data.dataset.csv is not None
        drift = _describe_drift(task, model, trained[0], false_alarms) if is_one_log else ""
    if not len(scores):
        return AlarmCalibration()
    warning = ""
    if not held_out:
        warning = (
            "the threshold is from training samples, since none were held out, so false alarms "
            "will be more frequent than evaluate.false_alarms: set data.validation"
        )
    elif len(scores) < (needed := count_needed_samples(false_alarms)):
        warning = (
            f"the threshold is extrapolated: evaluate.false_alarms {false_alarms:g} needs "
            f"{needed:,} held-out samples, and there were {len(scores):,}. Record for longer, or "
            "raise data.validation"
        )
    warning = ". Also, ".join(filter(None, [drift, warning]))
    return AlarmCalibration(choose_threshold(scores, false_alarms), scorer, warning)


def _describe_drift(task: Task, model: FlatModel, log: SampleSet, false_alarms: float) -> str:
    """Return a warning if a calibration on a log's first half fails on its second half; else "".

    Held-out samples lie between training samples, so they cannot show this.
    """
    if len(log) < MIN_DRIFT_SAMPLES:
        return ""
    blocks = torch.arange(len(log)).tensor_split(12)
    fitted, held_out, later = (
        log.take_subset(torch.cat([blocks[number] for number in numbers]))
        for numbers in ((0, 2, 3, 5), (1, 4), range(6, 12))
    )
    scorer = _fit_scorer(task, model, [fitted])
    score = AlarmCalibration(scorer=scorer).make_score_function(task)
    held_out_scores, later_scores = (
        _compute_errors(score, model, _draw_batches([part], MAX_DRIFT_SAMPLES))
        for part in (held_out, later)
    )
    if not (len(held_out_scores) and len(later_scores)):
        return ""
    share = (later_scores > choose_threshold(held_out_scores, false_alarms)).mean()
    # Without drift, over 5 / n of new scores exceed the highest of n in less than 1% of the logs.
    if share <= 3 * false_alarms + 5 / len(held_out_scores):
        return ""
    return (
        f"the training rows drift: a threshold from their first half raises the alarm for "
        f"{share:.0%} of the second, so expect more false alarms than evaluate.false_alarms "
        f"{false_alarms:g}. Record until all normal conditions have recurred, or leave drifting "
        "columns out of data.dataset.csv.features"
    )


def _fit_scorer(task: Task, model: FlatModel, parts: Sequence[SampleSet]) -> AnomalyScorer | None:
    shape = task.facts.shape or ()
    if type(task).scores is not Reconstruction.scores or len(shape) not in (1, 2):
        return None
    batches = [*_draw_batches(parts, max(BATCH_SIZE, MAX_FITTED_VALUES // math.prod(shape)))]
    errors = _compute_errors(task.scores, model, iter(batches))
    rows = torch.cat([batch[0] if isinstance(batch, tuple | list) else batch for batch in batches])
    if not len(errors) or not rows.isfinite().all():
        return None
    return AnomalyScorer.fit(rows.reshape(-1, shape[-1]), float(errors.mean()))


def _draw_batches(parts: Sequence[SampleSet], limit: int) -> Iterator[Batch]:
    """Yield about `limit` samples; at random, since a fixed step could follow a machine's cycle."""
    share = limit / sum(map(len, parts))
    generator = torch.Generator().manual_seed(0)
    for part in parts:
        chosen = torch.randperm(len(part), generator=generator)[: math.ceil(share * len(part))]
        yield from map(part.get_batch, torch.split(chosen.sort().values, BATCH_SIZE))


def _compute_errors(score: ScoreFunction, model: FlatModel, batches: Iterator[Batch]) -> Array:
    """Return the finite values of `mse`, float64 [n]; none if a user's task has other scores."""
    results = (score(model.module, move_batch(batch, model.device)) for batch in batches)
    errors = np.array([x for result in results if "mse" in result for x in result["mse"].tolist()])
    return np.asarray(errors[np.isfinite(errors)])
