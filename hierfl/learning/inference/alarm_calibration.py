"""Fits the anomaly score and the threshold of `evaluate.false_alarms` to normal samples."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress

import numpy as np
import torch
from torch import nn

from hierfl.datastats.wild_values import find_stretched_columns, find_wild_samples
from hierfl.errors import ConfigError
from hierfl.learning.data.intact_rows import use_intact_rows
from hierfl.learning.data.samples import Batch, SampleSet
from hierfl.learning.inference.alarms import choose_threshold, count_needed_samples
from hierfl.learning.inference.anomaly_scorer import AnomalyScorer
from hierfl.learning.inference.log_calibration import MIN_LOG_SAMPLES, LogCalibrator
from hierfl.learning.inference.recent_past import RecentPast
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.runtime.compute_device import move_batch
from hierfl.learning.training.evaluation import (
    choose_modest_batch_size,
    compute_anomaly_threshold,
    enter_evaluation,
)
from hierfl.learning.training.sample_log import SampleLog
from hierfl.learning.training.tasks import Reconstruction, Task
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.numerics.buffers import Array
from hierfl.records.description import ModelDescription
from hierfl.units import join_names

ScoreFunction = Callable[[nn.Module, Batch], dict[str, torch.Tensor]]
"""A function like `Task.scores`."""

MAX_FITTED_VALUES = 2_000_000
"""The number of input values from which the covariance is estimated; it bounds the memory."""

MIN_FITTED_SAMPLES = 64

DRIFT_ALARM_FACTOR = 3
"""Users are warned of drift if the latest samples have this many times the expected alarms.

A threshold comes from the few highest scores, so chance alone can triple the share of alarms.
"""

DRIFT_EXTRA_ALARMS = 5
"""The further alarms that cause no warning of drift, since a small count varies by chance."""


@dataclass(frozen=True)
class AlarmCalibration:
    """What a model needs to raise alarms.

    Attributes:
        threshold: the `mse` above which a sample raises the alarm; None if unknown.
        scorer: computes `mse`; None: the task does.
        warning: why the alarm may miss faults, or raise too many false alarms; "" for no reason.
        latest: the result of `LogCalibrator.try_on_latest`; it is not stored.
    """

    threshold: float | None = None
    scorer: AnomalyScorer | None = None
    warning: str = ""
    latest: tuple[int, int] = (0, 0)

    @property
    def recent_past(self) -> RecentPast | None:
        """How readings that wander are followed; None if none is."""
        return self.scorer.recent_past if self.scorer else None

    def describe_latest(self, name: str, columns: Sequence[str]) -> str:
        """Return a line with a device's false alarms, and the readings that it follows."""
        alarms, count = self.latest
        if not count:
            return f"the false alarms of {name} are not measured"
        line = f"false alarms on the latest {count:,} rows of {name}: {alarms / count:.1%}"
        if past := self.recent_past:
            followed = join_names([columns[place] for place in past.followed])
            line += f"; judged against their last {past.rows} rows: {followed}"
        return line

    @classmethod
    def from_description(cls, description: ModelDescription) -> AlarmCalibration:
        """Return the calibration in a `model.json`; raise a ConfigError if that is damaged."""
        stored = description.anomaly_scorer
        try:
            scorer = AnomalyScorer.from_json(stored) if stored else None
        except (AttributeError, TypeError, ValueError, RuntimeError) as error:
            raise ConfigError("MODEL", f"model.json is damaged: anomaly_scorer: {error}") from None
        return cls(description.threshold, scorer, description.alarm_warning or "")

    def to_description(self) -> ModelDescription:
        """Return the fields for `model.json`."""
        if self.threshold is None:
            return ModelDescription()
        scorer = self.scorer.to_json() if self.scorer else None
        return ModelDescription(
            threshold=self.threshold, alarm_warning=self.warning, anomaly_scorer=scorer
        )

    def make_score_function(self, task: Task) -> ScoreFunction:
        """Return the function whose `mse` the threshold applies to."""
        if (scorer := self.scorer) is None:
            return task.scores
        has_names = len(task.facts.columns) == len(scorer.mean)
        return lambda model, batch: scorer.score_batch(model, batch, has_names)


def calibrate_device(trainer: DeviceTrainer, false_alarms: float | None) -> AlarmCalibration:
    """Fit the anomaly score and threshold to a device's samples; see `calibrate_alarms`."""
    held_out = [trainer.held_out] if trainer.held_out else []
    return calibrate_alarms(
        trainer.task, trainer.model, [trainer.samples], held_out, false_alarms, trainer.sample_log
    )


def calibrate_alarms(
    task: Task,
    model: FlatModel,
    trained: Sequence[SampleSet],
    held_out: Sequence[SampleSet],
    false_alarms: float | None,
    log: SampleLog | None = None,
) -> AlarmCalibration:
    """Fit the score to training samples, and the threshold to held-out ones.

    Args:
        task: the task. Pictures, and tasks with their own `scores`, get only a threshold.
        model: the trained model.
        trained: the training samples of one or more devices, prepared for the model.
        held_out: the held-out samples of the same devices; without any, the training samples stand
            in.
        false_alarms: the share of normal samples that may raise the alarm; None: the score is the
            task's, and the threshold comes from `compute_anomaly_threshold`.
        log: all samples by time. If its readings wander, it gives the score and the threshold.
    """
    if false_alarms is None:
        return AlarmCalibration(compute_anomaly_threshold(task, model, trained))
    if not isinstance(task, Reconstruction):
        return AlarmCalibration()
    with enter_evaluation(task, model, "scores"):
        intact, intact_held_out = _drop_glitches(trained), _drop_glitches(held_out)
        # A sensor with glitches has them in the test files too, which are not repaired.
        hides_glitches = held_out and intact_held_out == [*held_out] and intact != [*trained]
        trained, held_out = intact or trained, intact_held_out
        if task.facts.shape and (task.facts.columns or hides_glitches):
            parts = _drop_wild_samples([*trained, *held_out], math.prod(task.facts.shape))
            trained, held_out = parts[: len(trained)], parts[len(trained) :]
        scorer, far_warning = _fit_scorer(task, model, trained)
        calibrator = LogCalibrator(task, model, false_alarms)
        latest, past = (0, 0), None
        if scorer and log and len(log.series) >= MIN_LOG_SAMPLES:
            latest, past = calibrator.try_on_latest(log), calibrator.find_recent_past(log)
        if log and past:
            scorer, scores = calibrator.fit(log, past)
            scores = scores[np.isfinite(scores)]
        else:
            score = AlarmCalibration(scorer=scorer).make_score_function(task)
            # More samples than give a thousand false alarms would hardly change the threshold.
            batches = _draw_batches(task, held_out or trained, math.ceil(1000 / false_alarms))
            scores = _compute_errors(score, model, batches)
    if not len(scores):
        return AlarmCalibration()
    warning = ""
    if not (held_out or past):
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
    warnings = [far_warning, _describe_drift(*latest, false_alarms), warning]
    warning = ". Also, ".join(filter(None, warnings))
    return AlarmCalibration(choose_threshold(scores, false_alarms), scorer, warning, latest)


def _describe_drift(alarms: int, count: int, false_alarms: float) -> str:
    """Return a warning if the latest samples have more alarms than chance explains; else ""."""
    if alarms <= DRIFT_ALARM_FACTOR * false_alarms * count + DRIFT_EXTRA_ALARMS:
        return ""
    return (
        f"the training rows drift: a threshold from the earlier ones raises the alarm for "
        f"{alarms / count:.0%} of the latest, so expect more false alarms than "
        f"the {100 * false_alarms:g}% of evaluate.false_alarms. "
        "Record until all normal conditions have "
        "recurred, or leave drifting columns out of data.dataset.csv.features"
    )


def _drop_glitches(parts: Sequence[SampleSet]) -> list[SampleSet]:
    """Return the usable samples of each part that has any; see `use_intact_rows`."""
    return [
        _keep_samples(samples, is_usable)
        for samples, is_usable in map(use_intact_rows, parts)
        if is_usable.any()
    ]


def _drop_wild_samples(parts: Sequence[SampleSet], size: int) -> list[SampleSet]:
    """Return each part without its wild samples; a sample has `size` values.

    The samples of all parts are judged together, in random portions that fit the memory.
    """
    count = math.ceil(sum(map(len, parts)) * size / MAX_FITTED_VALUES)
    generator = torch.Generator().manual_seed(0)
    portions = [
        torch.randperm(len(part), generator=generator).tensor_split(count) for part in parts
    ]
    kept = [torch.ones(len(part), dtype=torch.bool) for part in parts]
    for chosen in zip(*portions, strict=True):
        batches = [part.get_batch(at) for part, at in zip(parts, chosen, strict=True) if len(at)]
        inputs = torch.cat(
            [batch[0] if isinstance(batch, tuple | list) else batch for batch in batches]
        )
        is_wild = torch.from_numpy(find_wild_samples(inputs.numpy()))
        for mask, at, wild in zip(
            kept, chosen, torch.split(is_wild, [*map(len, chosen)]), strict=True
        ):
            mask[at] = ~wild
    return [*map(_keep_samples, parts, kept)]


def _keep_samples(part: SampleSet, is_kept: torch.Tensor) -> SampleSet:
    """Return the samples that a mask [n] chooses; all if it chooses none."""
    return part.take_subset(is_kept.nonzero()[:, 0]) if 0 < is_kept.sum() < len(part) else part


def _fit_scorer(
    task: Task, model: FlatModel, parts: Sequence[SampleSet]
) -> tuple[AnomalyScorer | None, str]:
    """Return the scorer if the task can have one, and a warning about far values or else ""."""
    shape = task.facts.shape or ()
    if type(task).scores is not Reconstruction.scores or len(shape) not in (1, 2):
        return None, ""
    batches = [
        *_draw_batches(task, parts, max(MIN_FITTED_SAMPLES, MAX_FITTED_VALUES // math.prod(shape)))
    ]
    rows = torch.cat([batch[0] if isinstance(batch, tuple | list) else batch for batch in batches])
    errors = _compute_errors(task.scores, model, iter(batches))
    if not len(errors) or not rows.isfinite().all():
        return None, ""
    rows = rows.reshape(-1, shape[-1])
    if task.facts.columns:  # a few wild rows can be in most windows
        rows = rows[~find_wild_samples(rows.numpy())]
    warning = _describe_far_values(rows.numpy(), task.facts.columns)
    return AnomalyScorer.fit(rows, float(errors.mean())), warning


def _describe_far_values(rows: Array, columns: Sequence[str]) -> str:
    """Return a warning if far values, too many to be dropped, blunt the score of a table's rows."""
    if len(columns) != rows.shape[1] or len(rows) < MIN_FITTED_SAMPLES:
        return ""
    names = [*compress(columns, find_stretched_columns(rows))]
    if not names:
        return ""
    return (
        f"some values of {join_names(names)} are far from the others, but so frequent that they "
        "count as normal, so the alarm misses smaller faults. If they are no real readings, list "
        "them in data.dataset.csv.missing_values, or delete their rows"
    )


def _draw_batches(task: Task, parts: Sequence[SampleSet], limit: int) -> Iterator[Batch]:
    """Yield about `limit` samples; at random, since a fixed step could follow a machine's cycle."""
    batch_size = choose_modest_batch_size(task)
    share = limit / sum(map(len, parts))
    generator = torch.Generator().manual_seed(0)
    for part in parts:
        chosen = torch.randperm(len(part), generator=generator)[: math.ceil(share * len(part))]
        yield from map(part.get_batch, torch.split(chosen.sort().values, batch_size))


def _compute_errors(score: ScoreFunction, model: FlatModel, batches: Iterator[Batch]) -> Array:
    """Return the finite values of `mse`, float64 [n]; none if a user's task has other scores."""
    results = (score(model.module, move_batch(batch, model.device)) for batch in batches)
    errors = np.array([x for result in results if "mse" in result for x in result["mse"].tolist()])
    return np.asarray(errors[np.isfinite(errors)])
