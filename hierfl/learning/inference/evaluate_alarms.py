"""Compares a model's alarms with the labels of tables or clips, for `hierfl evaluate`."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from hierfl.config.data_section import Csv
from hierfl.errors import ConfigError
from hierfl.learning.inference.alarms import compute_alarm_metrics
from hierfl.learning.inference.predict_files import get_table_settings, score_paths
from hierfl.learning.inference.predict_tables import CsvScorer
from hierfl.learning.inference.saved_model import SavedModel
from hierfl.learning.training.tasks import Reconstruction
from hierfl.numerics.buffers import Array
from hierfl.tables.anomaly_labels import parse_anomaly_labels

log = logging.getLogger(__name__)

DEFAULT_LABEL = "anomaly"


def evaluate_alarms(run: SavedModel, path: Path | None, label: str | None) -> dict[str, float]:
    """Return `compute_alarm_metrics` for the samples that have a label and an answer; else {}.

    Args:
        run: the model.
        path: a file or a folder. The label of a clip is the name of its folder.
        label: the column with the labels; None: `csv.anomaly_label`, or else `DEFAULT_LABEL`.

    Raises:
        ConfigError: if `label` is given, but there are no such labels.
    """
    dataset = run.config.data.dataset
    pairs: list[tuple[Array, Array]] = []
    if path is not None and isinstance(run.task, Reconstruction):
        if dataset.csv is not None:
            pairs = [*_score_rows(run, path, label or dataset.csv.anomaly_label or DEFAULT_LABEL)]
        elif dataset.sound is not None and label is None:
            pairs = [*_score_clips(run, path)]
    scores, truth = np.hstack([np.zeros((2, 0)), *map(np.stack, pairs)])
    counts = ~np.isnan(scores) & ~np.isnan(truth)
    if not counts.any():
        if label is None:
            return {}
        raise ConfigError(
            "--label",
            f"no row has an anomaly score and a label in {label!r}",
            "It needs a reconstruction, and a column of the tables in --data that is not an input.",
        )
    if not counts.all():
        log.warning("%d rows lack a label or an answer; their alarms do not count", (~counts).sum())
    if truth[counts].all():
        log.warning("no label is normal; see data.dataset.csv.normal_labels")
    return compute_alarm_metrics(scores[counts], truth[counts] == 1, run.alarms.threshold)


def _score_rows(run: SavedModel, path: Path, label: str) -> Iterator[tuple[Array, Array]]:
    """Yield the scores that `predict` gives, and the labels, for blocks of rows."""
    if label.casefold() in map(str.casefold, run.facts.sources):
        log.warning("%r is an input of the model, so it cannot test the alarms", label)
        return
    settings = get_table_settings(run).model_copy(update={"anomaly_label": label})
    scorer = CsvScorer(run.predictor, settings, adds_labels=True)
    for _, scores in scorer.score_files([path], follow=False):
        if "mse" in scores:
            yield scores["mse"], scores["label"]


def _score_clips(run: SavedModel, path: Path) -> Iterator[tuple[Array, Array]]:
    """Yield the scores and labels of each clip's pieces, if a subfolder has a normal label."""
    if 0 not in parse_anomaly_labels([folder.name for folder in path.glob("*/")], Csv()):
        return
    for file, scores in score_paths(run, [path]):
        folder = "".join(Path(file).parent.relative_to(path).parts[:1])
        if "mse" in scores:
            yield scores["mse"], parse_anomaly_labels([folder] * len(scores["mse"]), Csv())
