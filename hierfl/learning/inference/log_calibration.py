"""Fits an alarm to a log in the order of time, and tries it on the log's latest rows."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import torch

from hierfl.datastats.wild_values import find_wild_samples
from hierfl.learning.inference.alarms import choose_threshold
from hierfl.learning.inference.anomaly_scorer import MAX_CORRELATED_FEATURES, AnomalyScorer
from hierfl.learning.inference.recent_past import MAX_DRIFT, RecentPast, find_wandering_columns
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.evaluation import choose_modest_batch_size
from hierfl.learning.training.sample_log import SampleLog, find_latest
from hierfl.learning.training.tasks import Task
from hierfl.numerics.buffers import Array

MIN_LOG_SAMPLES = 120
"""In a shorter log, chance can look like wandering or drift."""

LATEST_SHARE = 0.5
BLOCKS = 12
FOLDS = 3
MAX_BATCH_SIZE = 512


@dataclass(frozen=True)
class LogCalibrator:
    """Fits scores and thresholds for a model in evaluation mode, and a share of false alarms."""

    task: Task
    model: FlatModel
    false_alarms: float

    def find_recent_past(self, log: SampleLog) -> RecentPast | None:
        """Return how to follow the readings that wander, for `fit`; None if none is followed."""
        config, facts = self.task.config, self.task.facts
        rows = config.evaluate.recent_rows
        width = len(facts.columns)
        are_readings = facts.shape == (width,) and not (facts.encoding or config.data.transforms)
        if not (rows and are_readings) or width > MAX_CORRELATED_FEATURES:
            return None
        log = log.select(~find_wild_samples(log.inputs))
        values = log.inputs.astype(np.float64)
        wanders = find_wandering_columns(values, log.series) & np.isin(facts.columns, facts.sources)
        if not wanders.any():
            return None
        zeros, ones = np.zeros(width), np.ones(width)
        offset = zeros + log.standard.mean.numpy() if log.standard else zeros
        scale = ones * log.standard.std.numpy() if log.standard else ones
        low, centre, high = np.quantile(values, [0, 0.5, 1], axis=0)
        followed = np.flatnonzero(wanders)
        past = RecentPast(
            rows, followed, offset, scale, low, centre, high, ones, zeros, np.eye(width), MAX_DRIFT
        )
        spread = _drop_wild(past.measure_deviations(values, log.previous)).std(0)
        return replace(past, spread=np.where(spread > 0, spread, 1.0))

    def fit(self, log: SampleLog, past: RecentPast | None) -> tuple[AnomalyScorer, Array]:
        """Return the scorer that is fitted to a log, and the log's cross-validated scores, [k].

        Each block of the log is scored by a scorer that was fitted to other blocks.
        """
        log = log.select(~find_wild_samples(log.inputs))
        inputs, averages = _remove_levels(log, past)
        folds = np.arange(len(inputs)) * BLOCKS // len(inputs) % FOLDS
        scores = []
        for fold in range(FOLDS):
            is_held_out = folds == fold
            scorer = self._fit_scorer(inputs[~is_held_out], averages[~is_held_out], past)
            scores.append(self._score(scorer, inputs[is_held_out], averages[is_held_out]))
        return self._fit_scorer(inputs, averages, past), np.concatenate(scores)

    def try_on_latest(self, log: SampleLog) -> tuple[int, int]:
        """Fit an alarm without the latest samples; return its alarms on them, and their number."""
        is_latest = find_latest(log.series, LATEST_SHARE)
        earlier = log.select(~is_latest)
        if 2 * len(earlier.series) < MIN_LOG_SAMPLES:
            return 0, 0
        scorer, scores = self.fit(earlier, self.find_recent_past(earlier))
        inputs, averages = _remove_levels(log, scorer.recent_past)
        latest = self._score(scorer, inputs[is_latest], averages[is_latest])
        return int((latest > choose_threshold(scores, self.false_alarms)).sum()), len(latest)

    def _fit_scorer(self, inputs: Array, averages: Array, past: RecentPast | None) -> AnomalyScorer:
        inputs = _drop_wild(inputs)
        errors = [
            self.task.scores(self.model.module, batch)["mse"] for batch in self._split(inputs)
        ]
        rows = torch.from_numpy(_drop_wild(inputs.reshape(-1, inputs.shape[-1])))
        scorer = AnomalyScorer.fit(rows, float(torch.cat(errors).mean()))
        if past is None:
            return scorer
        slow = AnomalyScorer.fit(torch.from_numpy(_drop_wild(averages)), 0)
        past = replace(past, mean=slow.mean.numpy(), whitening=slow.whitening.numpy())
        return replace(scorer, recent_past=past)

    def _score(self, scorer: AnomalyScorer, inputs: Array, averages: Array) -> Array:
        parts = [
            scorer.score_batch(self.model.module, batch)["mse"] for batch in self._split(inputs)
        ]
        scores: Array = torch.cat(parts).cpu().double().numpy()
        if scorer.recent_past is not None:
            scores = np.maximum(scores, scorer.recent_past.score_averages(averages)[0])
        return scores

    def _split(self, inputs: Array) -> tuple[torch.Tensor, ...]:
        batch_size = choose_modest_batch_size(self.task, MAX_BATCH_SIZE)
        return torch.split(torch.from_numpy(inputs).float().to(self.model.device), batch_size)


def _remove_levels(log: SampleLog, past: RecentPast | None) -> tuple[Array, Array]:
    """Return the inputs that the model gets, and `average_deviations`; without `past`, [n, 0]."""
    if past is None:
        return log.inputs, np.zeros((len(log.inputs), 0))
    deviations = past.measure_deviations(log.inputs.astype(np.float64), log.previous)
    return deviations + past.centre, past.average_deviations(deviations, log.previous)


def _drop_wild(samples: Array) -> Array:
    return np.asarray(samples[~find_wild_samples(samples)])
