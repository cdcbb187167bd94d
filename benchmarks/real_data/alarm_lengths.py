"""Compares lengths of the alarms' moving median and mean, on training rows alone.

    python -m benchmarks.real_data.alarm_lengths FOLDER/motes FOLDER/skab

The score and a threshold for 1% of false alarms are fitted to the earlier half of each training
log. In the later half, one reading at a time is shifted for some rows. A cell has the share of
shifted rows that raise the alarm, minus the share of untouched rows (Youden's J); more is better.
The autoencoder's part of the score is left out, so nothing is trained.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import replace
from itertools import product
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.real_data.data_sets import RealDataSet
from benchmarks.real_data.scores import print_row
from hierfl.learning.inference import recent_past
from hierfl.learning.inference.anomaly_scorer import AnomalyScorer
from hierfl.numerics.buffers import Array

MEDIAN_ROWS = (5, 10, 20, 40, 80)
MEAN_ROWS = (2, 3, 5, 10)
FAULT_ROWS = (1, 10, 100)
FAULT_SIZES = (-3, 1)
"""In standard deviations of the reading."""


def read_logs(data: RealDataSet) -> list[Array]:
    """Return the standardized readings of each training file that vary, [n, f]."""
    logs = []
    for table in data.read_tables("train").values():
        values = table.drop(columns=data.target, errors="ignore").select_dtypes("number").to_numpy()
        values = values[:, np.ptp(values[: len(values) // 2], axis=0) > 0]
        logs.append((values - values.mean(0)) / values.std(0))
    return logs


def fit_score(values: Array, median_rows: int) -> Callable[[Array], Array]:
    """Return a function from a log [n, f] to its scores [n], fitted to the normal rows `values`."""
    zeros, ones = np.zeros(values.shape[1]), np.ones(values.shape[1])
    followed = np.flatnonzero(recent_past.find_wandering_columns(values, np.zeros(len(values))))
    low, centre, high = np.quantile(values, [0, 0.5, 1], axis=0)
    past = recent_past.RecentPast(
        median_rows, followed, zeros, ones, low, centre, high, ones, zeros, np.diag(ones)
    )
    spread = past.measure_deviations(values, np.arange(len(values)) - 1).std(0)
    past = replace(past, spread=np.where(spread > 0, spread, 1.0))

    def measure(log: Array) -> tuple[Array, Array]:
        previous = np.arange(len(log)) - 1
        deviations = past.measure_deviations(log, previous)
        return deviations, past.average_deviations(deviations, previous)

    scorers = [AnomalyScorer.fit(torch.from_numpy(rows), 0) for rows in measure(values)]

    def score(log: Array) -> Array:
        distances = [
            np.square((rows - scorer.mean.numpy()) @ scorer.whitening.numpy()).mean(1)
            for rows, scorer in zip(measure(log), scorers, strict=True)
        ]
        return np.asarray(np.maximum(*distances))

    return score


def measure_log(log: Array, median_rows: int) -> float:
    """Return Youden's J for the shifts in the later half of a log."""
    half = len(log) // 2
    score = fit_score(log[:half], median_rows)
    scores = score(log)
    threshold = np.quantile(scores[:half], 0.99)
    found = []
    for column, rows, size in product(range(log.shape[1]), FAULT_ROWS, FAULT_SIZES):
        end = half + (half + rows) // 2
        shifted = log[max(0, end - rows - 2 * max(MEDIAN_ROWS)) : end].copy()
        shifted[-rows:, column] += size
        found.append((score(shifted)[-rows:] > threshold).mean())
    return float(np.mean(found) - (scores[half:] > threshold).mean())


def main() -> None:
    """Print the mean over the sets for each pair of lengths."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folders", type=Path, nargs="+", metavar="FOLDER")
    sets = [read_logs(RealDataSet.from_folder(folder)) for folder in parser.parse_args().folders]
    print_row(["rows of the median", *(f"mean of {rows}" for rows in MEAN_ROWS)])
    print_row(["---"] * (1 + len(MEAN_ROWS)))
    for median_rows in MEDIAN_ROWS:
        cells = [str(median_rows)]
        for mean_rows in MEAN_ROWS:
            with patch.object(recent_past, "AVERAGED_ROWS", mean_rows):
                means = [np.mean([measure_log(log, median_rows) for log in logs]) for logs in sets]
            cells.append(f"{np.mean(means):.3f}")
        print_row(cells)


if __name__ == "__main__":
    main()
