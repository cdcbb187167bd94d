"""Adds the rows "each device alone" and "pooled" to the table of `hierfl compare`.

These two references show what federating gains and costs. For the first, each device trains on its
own data only; for the second, one model trains on the data of all devices together.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from hierfl.config import Config
from hierfl.experiments.table import (
    SETTING_COLUMNS,
    ExperimentTable,
    compute_mean_and_std,
    format_mean_and_std,
    get_default_metric,
    get_metric_key,
    get_ranking_metric,
)
from hierfl.experiments.trials import ExperimentTrial, filter_trials, list_setting_values
from hierfl.learning.adaptation.references import train_references
from hierfl.numerics.layout import Layout
from hierfl.preflight.adaptation import count_run_gradients
from hierfl.process.replace_file import replace_file
from hierfl.runs.folder import report_write_errors
from hierfl.runs.metric_keys import get_column_name
from hierfl.runs.strict_json import nan_to_none

REFERENCES_FILE = "references.json"
"""The file in a trial's folder with the metrics of both references."""

REFERENCE_LABELS = {"alone": "each device alone", "pooled": "pooled"}


def add_reference_rows(
    table: ExperimentTable, trials: Sequence[ExperimentTrial]
) -> ExperimentTable:
    """Return a comparison's table with a row for each reference, if the references were trained."""
    trained = [trial for trial in trials if _read_references(trial)]
    if not trained:
        return table
    algorithm = trained[0].setting["algorithm"]
    done = next(trial for trial in trials if trial.read_summary())
    metric = get_ranking_metric(done)
    default_metric = get_default_metric(done)
    splits = list_setting_values(trials, "split")
    rows = [*table.rows]
    records = [*table.records]
    content: dict[str, Any] = {}
    for kind, label in REFERENCE_LABELS.items():
        cells = {}
        for split in splits:
            seeds = filter_trials(trials, algorithm=algorithm, split=split)
            record: dict[str, object] = {"algorithm": label, "split": split}
            for name in (default_metric, metric):
                cells[split] = summarize_reference(seeds, kind, name)
                record[get_metric_key(name)] = cells[split]["mean"]
                record["std" if name == default_metric else f"{name}_std"] = cells[split]["std"]
            records.append(record)
        content[kind] = {get_metric_key(metric): cells}
        row = [label, *["-"] * (len(SETTING_COLUMNS) - 1)]
        row += [format_mean_and_std(cell, metric) for cell in cells.values()]
        rows.append(row + ["-"] * (len(table.header) - len(row)))
    note = f"Alone and pooled: AdamW with early stopping, and as many gradients as {algorithm}."
    return replace(
        table,
        json_content=table.json_content | {"references": content},
        records=records,
        notes=[*table.notes, note],
        rows=rows,
    )


def train_missing_references(trials: Sequence[ExperimentTrial], progress: bool = True) -> None:
    """Train both references for each split and seed, with the settings of the first algorithm.

    Raises:
        HierflError: for any expected error.
    """
    for trial in filter_trials(trials, algorithm=trials[0].setting["algorithm"]):
        if _read_references(trial) and not trial.needs_this_process:
            continue
        if progress:
            print("alone and pooled, {split}, seed {seed}".format_map(trial.setting), flush=True)
        metrics = train_references(trial.config, partial(_count_gradients, trial.read_summary()))
        with report_write_errors(trial.folder):
            replace_file(trial.folder / REFERENCES_FILE, json.dumps(nan_to_none(metrics)).encode())


def _count_gradients(summary: Mapping[str, Any], config: Config, layout: Layout) -> int:
    """Return a device's gradients in a run; with `round_time`, only its summary has the steps."""
    planned = count_run_gradients(config, layout)
    if not (config.algorithm.round_time and summary):
        return planned
    return max(1, int(planned * summary["steps"] / config.steps_after(config.algorithm.rounds)))


def summarize_reference(seeds: Sequence[ExperimentTrial], kind: str, column: str) -> dict[str, Any]:
    """Return `compute_mean_and_std` of a metric of "alone" or "pooled" over some trials."""
    results = (_read_references(trial).get(kind, {}) for trial in seeds)
    columns = ({get_column_name(name): metrics[name] for name in metrics} for metrics in results)
    return compute_mean_and_std([by_column.get(column) for by_column in columns])


def _read_references(trial: ExperimentTrial) -> dict[str, dict[str, float | None]]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((trial.folder / REFERENCES_FILE).read_bytes()))
    return {}
