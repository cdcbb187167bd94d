"""Keeps runs with different versions of the user's code apart in an experiment's results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations_with_replacement
from pathlib import Path

from hierfl.config.stored_config import read_run_release
from hierfl.experiments.trials import ExperimentTrial
from hierfl.file_names import RunFiles
from hierfl.runs.code_record import CodeRecord, format_file_names, read_code_record


def exclude_other_code(trials: Sequence[ExperimentTrial]) -> list[ExperimentTrial]:
    """Return the trials, with an exclusion for each run that has other code than its table row.

    The runs of a row differ only in their seeds, and the run that finished last determines the
    row's code. An excluded run counts as a run without a result.
    """
    records = _read_records(trials)
    by_age = sorted(
        (trial for trial in trials if trial.folder in records),
        key=lambda trial: (trial.folder / RunFiles.SUMMARY).stat().st_mtime,
    )
    latest = {_get_row_key(trial): trial.folder for trial in by_age}
    reasons = {}
    for trial in by_age:
        last = latest[_get_row_key(trial)]
        changed = records[trial.folder].list_changed_files(records[last])
        if changed and trial.folder != last:
            reasons[trial.folder] = (
                f"the code differs from that of {last.name} ({format_file_names(changed)}); "
                "move a run's folder elsewhere to repeat it"
            )
    return [
        replace(trial, exclusion=reasons.get(trial.folder, trial.exclusion)) for trial in trials
    ]


def describe_code_versions(trials: Sequence[ExperimentTrial]) -> list[str]:
    """Return notes on the runs of each version of hierfl or the code, if there are several."""
    return [*_describe_releases(trials), *_describe_user_code(trials)]


def _describe_releases(trials: Sequence[ExperimentTrial]) -> list[str]:
    runs: dict[str, list[str]] = {}
    for trial in trials:
        if trial.read_summary():
            runs.setdefault(read_run_release(trial.folder), []).append(trial.folder.name)
    if len(runs) < 2:
        return []
    return [
        "The runs are from several releases of hierfl, whose bytes and results can differ; "
        "move a run's folder elsewhere to repeat it.",
        *(f"hierfl {release}: {', '.join(names)}." for release, names in runs.items()),
    ]


def _describe_user_code(trials: Sequence[ExperimentTrial]) -> list[str]:
    records = _read_records(trials)
    runs: dict[str, list[Path]] = {}
    for folder, record in records.items():
        runs.setdefault(record.digest, []).append(folder)
    pairs = combinations_with_replacement([records[first] for first, *_ in runs.values()], 2)
    changed = {name for first, second in pairs for name in first.list_changed_files(second)}
    if not changed:
        return []
    return [
        f"The code has changed during this experiment: {format_file_names(sorted(changed))}.",
        *(
            f"Code {digest}: {', '.join(folder.name for folder in folders)}."
            for digest, folders in runs.items()
        ),
    ]


def _read_records(trials: Sequence[ExperimentTrial]) -> dict[Path, CodeRecord]:
    """Return the code records of the trials that have a result, by folder."""
    records = {
        trial.folder: read_code_record(trial.folder) for trial in trials if trial.read_summary()
    }
    return {folder: record for folder, record in records.items() if record}


def _get_row_key(trial: ExperimentTrial) -> frozenset[tuple[str, str]]:
    return frozenset(pair for pair in trial.setting.items() if pair[0] != "seed")
