"""Adds the rows "each device alone" and "pooled" to the table of `hierfl compare`.

These two references show what federating gains and costs. For the first, each device trains on its
own data only; for the second, one model trains on the data of all devices together.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from hierfl.config import Config
from hierfl.experiments.stale_runs import REFERENCES_FILE
from hierfl.experiments.table import (
    SETTING_COLUMNS,
    ExperimentTable,
    choose_default_metric,
    choose_table_metrics,
    compute_mean_and_std,
    format_mean_and_std,
    get_metric_key,
)
from hierfl.experiments.trials import ExperimentTrial, filter_trials, list_setting_values
from hierfl.learning.adaptation.references import train_references
from hierfl.migrate.experiments import migrate_references
from hierfl.numerics.layout import Layout
from hierfl.preflight.adaptation import count_run_gradients
from hierfl.records.json_files import find_record, write_record
from hierfl.records.metrics import get_column_name
from hierfl.records.summary import Summary
from hierfl.runs.folder import report_write_errors

REFERENCES_FORMAT = 2
"""The number of the format of references.json; it rises when a reference is trained differently."""

REFERENCE_LABELS = {"alone": "each device alone", "pooled": "pooled"}


def add_reference_rows(
    table: ExperimentTable, trials: Sequence[ExperimentTrial], metrics: Sequence[str] = ()
) -> ExperimentTable:
    """Return a comparison's table with a row for each reference, if the references were trained.

    Args:
        table: the result of `build_comparison_table` for `trials` and `metrics`.
        trials: all trials of the comparison.
        metrics: see `choose_table_metrics`.
    """
    trained = [trial for trial in trials if _read_references(trial)]
    if not trained:
        return table
    algorithm = trained[0].setting["algorithm"]
    shown = choose_table_metrics(trials, metrics)
    default_metric = choose_default_metric(trials)
    trials_by_split = {
        split: filter_trials(trials, algorithm=algorithm, split=split)
        for split in list_setting_values(trials, "split")
    }
    rows = [*table.rows]
    records = [*table.records]
    content: dict[str, Any] = {}
    for kind, label in REFERENCE_LABELS.items():
        scores = {
            name: {
                split: summarize_reference(seeds, kind, name)
                for split, seeds in trials_by_split.items()
            }
            for name in (default_metric, *shown)
        }
        for split in trials_by_split:
            record: dict[str, object] = {"algorithm": label, "label": label, "split": split}
            for name, by_split in scores.items():
                record[get_metric_key(name)] = by_split[split]["mean"]
                record["std" if name == default_metric else f"{name}_std"] = by_split[split]["std"]
            records.append(record)
        content[kind] = {get_metric_key(name): scores[name] for name in shown}
        row = [label, *["-"] * (len(SETTING_COLUMNS) - 1)]
        row += [format_mean_and_std(cell, name) for name in shown for cell in scores[name].values()]
        rows.append(row + ["-"] * (len(table.header) - len(row)))
    return replace(
        table,
        json_content=table.json_content | {"references": content},
        records=records,
        notes=[*table.notes, *_list_reference_notes(filter_trials(trained, algorithm=algorithm))],
        rows=rows,
    )


def _list_reference_notes(trained: Sequence[ExperimentTrial]) -> list[str]:
    """Return the notes on how one algorithm's references were trained, and why any is missing."""
    name = trained[0].label or trained[0].setting["algorithm"]
    notes = [f"Alone and pooled: AdamW with early stopping, and as many gradients as {name}."]
    stored = [*map(_read_references, trained)]
    if any("pooled" not in references for references in stored):
        notes.append("Pooled has yet to be trained on mixed minibatches: give --references.")
    if any(references.get("alone") and references.get("pooled") == {} for references in stored):
        notes.append(
            "Pooled is missing, since the devices' samples have different shapes and fit into no "
            "common minibatch. Give them one shape, or use a collate_fn that pads."
        )
    return notes


def train_missing_references(trials: Sequence[ExperimentTrial], progress: bool = True) -> None:
    """Train both references for each split and seed, with the settings of the first algorithm.

    Raises:
        HierflError: for any expected error.
    """
    for trial in filter_trials(trials, algorithm=trials[0].setting["algorithm"]):
        stored = _read_references(trial)
        if stored.keys() >= REFERENCE_LABELS.keys() and not trial.needs_this_process:
            continue
        if progress:
            print("alone and pooled, {split}, seed {seed}".format_map(trial.setting), flush=True)
        metrics = train_references(trial.config, partial(_count_gradients, trial.read_summary()))
        content = {**stored, **metrics, "format": REFERENCES_FORMAT}
        with report_write_errors(trial.folder):
            write_record(trial.folder / REFERENCES_FILE, content)


def _count_gradients(summary: Summary | None, config: Config, layout: Layout) -> int:
    """Return a device's gradients in a run; with `round_time`, only its summary has the steps."""
    planned = count_run_gradients(config, layout)
    if not (config.algorithm.round_time and summary):
        return planned
    return max(1, int(planned * summary.steps / config.steps_after(config.algorithm.rounds)))


def summarize_reference(seeds: Sequence[ExperimentTrial], kind: str, column: str) -> dict[str, Any]:
    """Return `compute_mean_and_std` of a metric of "alone" or "pooled" over some trials."""
    results = (_read_references(trial).get(kind, {}) for trial in seeds)
    columns = ({get_column_name(name): metrics[name] for name in metrics} for metrics in results)
    return compute_mean_and_std([by_column.get(column) for by_column in columns])


def _read_references(trial: ExperimentTrial) -> dict[str, Any]:
    """Return a trial's references.json; {} if it is missing, damaged, or of former code."""
    stored = find_record(trial.folder / REFERENCES_FILE, migrate_references)
    # A failed run has references too, but never an exclusion.
    if not stored or trial.exclusion or (not trial.read_summary() and trial.describe_code_change()):
        return {}
    return stored
