"""Turns anomaly scores into alarms, and measures them against labels; needs no PyTorch."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from hierfl.learning.inference.recent_past import RANGE_COLUMN
from hierfl.numerics.buffers import Array

if TYPE_CHECKING:  # the code for tables is imported only where tables are read
    from hierfl.learning.inference.base_predictor import SampleScores


RECONSTRUCTION_WEIGHT = 0.25
"""The reconstruction error's share of the anomaly score.

A larger share helps with curved relations between the inputs, and hides other faults.
"""

MIN_VARIANCE = 1e-3
"""Is added to variances, as a share of the inputs' variance, to keep a covariance invertible."""

ROUNDING_MARGIN = 1e-4
"""Raises a threshold by this share: a repeated row must not exceed it by a rounding error."""


def count_needed_samples(false_alarms: float) -> int:
    """Return how many normal samples a threshold needs for a share `false_alarms` of alarms.

    This is the smallest n for which a new score is the highest of n + 1 scores with a probability
    of at most `false_alarms`.

    >>> count_needed_samples(0.01)
    99
    """
    return math.ceil(round(1 / false_alarms, 6)) - 1


def choose_threshold(scores: Array, false_alarms: float) -> float:
    """Return the score that a share `false_alarms` of new normal samples exceeds, on average.

    A new score exceeds the k-th highest of n with the probability k / (n + 1), whatever their
    distribution. Smaller shares than 1 / (n + 1) assume that the scores have an exponential tail.

    Args:
        scores: the anomaly scores of normal samples that were not trained on, [n], n > 0.
        false_alarms: the share of normal samples that may raise the alarm, between 0 and 1.
    """
    threshold = float(np.quantile(scores, 1 - false_alarms, method="weibull"))
    count = len(scores)
    if 1 < count < count_needed_samples(false_alarms):
        tail = np.sort(scores)[-1 - math.ceil(math.sqrt(count)) :]
        threshold -= float(np.mean(tail[1:] - tail[0])) * math.log(false_alarms * (count + 1))
    return threshold + ROUNDING_MARGIN * abs(threshold)


def add_alarms(scores: SampleScores, threshold: float | None) -> SampleScores:
    """Return scores with `threshold` and `alarm`: 1 or 0, and None for a row without `mse`."""
    if threshold is None or "mse" not in scores:
        return scores
    errors = scores["mse"]
    alarms: Array = (errors > threshold).astype(np.int64)
    if (is_unanswered := np.isnan(errors)).any():
        alarms = alarms.astype(object)
        alarms[is_unanswered] = np.array(None)
    # A user's task may have an alarm of its own.
    alarms = scores.get("alarm", alarms)
    scores = {**scores, "threshold": np.full(len(errors), threshold), "alarm": alarms}
    if RANGE_COLUMN in scores:  # last, so that the other columns have the same place in all models
        scores[RANGE_COLUMN] = scores.pop(RANGE_COLUMN)
    return scores


def compute_alarm_metrics(
    scores: Array, is_anomaly: Array, threshold: float | None
) -> dict[str, float]:
    """Return precision, recall, F1, AUC and the share of false alarms; NaN where undefined.

    Args:
        scores: the anomaly scores, [n].
        is_anomaly: the truth, bool [n].
        threshold: higher scores are alarms; with None, only the AUC is returned.
    """
    anomalous = scores[is_anomaly]
    normal = np.sort(scores[~is_anomaly])
    # The AUC is the share of pairs in which the anomaly has the higher score; ties count half.
    wins = normal.searchsorted(anomalous, "left") + normal.searchsorted(anomalous, "right")
    auc = _divide(int(wins.sum()), 2 * len(anomalous) * len(normal))
    if threshold is None:
        return {"auc": auc}
    hits = int((anomalous > threshold).sum())
    false_alarms = int((normal > threshold).sum())
    return {
        "precision": _divide(hits, hits + false_alarms),
        "recall": _divide(hits, len(anomalous)),
        "f1": _divide(2 * hits, hits + false_alarms + len(anomalous)),
        "auc": auc,
        "false_alarms": _divide(false_alarms, len(normal)),
    }


def _divide(count: int, total: int) -> float:
    return count / total if total else math.nan
