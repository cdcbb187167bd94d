"""Decides which model of a run a command uses, and describes that choice for the user.

A run has its last model and, with `evaluate.keep_best`, its best one. This module needs no torch,
because `hierfl predict` can run without it.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path

from hierfl.config.stored_config import read_stored_config
from hierfl.file_names import RunFiles
from hierfl.quoting import escape_unprintable
from hierfl.records.description import read_description
from hierfl.records.formats import check_folder_format
from hierfl.records.run_models import (
    COMMON_MODEL_FOLDER,
    find_last_model,
    list_runs,
    prefers_best_model,
    resolve_model_file,
)
from hierfl.records.summary import Summary
from hierfl.records.summary_file import find_summary
from hierfl.runs.adaptation_record import MODEL_PHRASES, parse_adaptation_record
from hierfl.runs.descent import TracedModel
from hierfl.runs.outcome import RunOutcome
from hierfl.runs.results import make_no_run_error
from hierfl.units import format_count, format_metric

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ModelChoice:
    """The weights file (a run's best or last model) that is used for a given folder.

    Attributes:
        folder: the run folder or model folder that contains the model.
        file: the name of the weights file in that folder.
        is_run: whether `folder` is a run folder; a model folder has a single model.
        later_runs: the names of later runs of `repeat`, whose models were worse or are unfinished.
        device: the device whose model was asked for, if any.
    """

    folder: Path
    file: str = RunFiles.WEIGHTS
    is_run: bool = True
    later_runs: tuple[str, ...] = ()
    device: str | None = None

    @property
    def is_best(self) -> bool:
        """Whether this is the model that `evaluate.keep_best` has saved."""
        return self.file == RunFiles.BEST_WEIGHTS

    @property
    def is_unfinished(self) -> bool:
        """Whether the model belongs to a run that has not reached its end."""
        return self.is_run and resolve_model_file(self.folder).name == RunFiles.LATEST_WEIGHTS

    def read_round(self) -> int | None:
        """Return the round after which the model was saved; None if the folder does not say."""
        if (round_ := read_description(self.folder / self.file).round) is not None:
            return round_
        outcome = RunOutcome.from_folder(self.folder)
        model = outcome.best_model if self.is_best else outcome.last_model
        return model.round if model and outcome.is_finished else None

    def describe(self, name: str | None = None) -> str:
        """Return a phrase such as "the best model of runs/a, after round 3".

        Args:
            name: what to call the run; by default, the path of its folder.
        """
        name = name or str(self.folder)
        kind = "best" if self.is_best else "last"
        text = f"the {kind} model of {name}" if self.is_run else f"the model in {name}"
        held = None if self.is_run else read_description(self.folder).holds
        if held is not None and held in MODEL_PHRASES:
            text = f"{MODEL_PHRASES[held]} in {name}"
        if held != "alone" and (round_ := self.read_round()) is not None:
            text += f", after round {round_}"
        return escape_unprintable(
            text + (" (the run is not finished)" if self.is_unfinished else "")
        )

    def describe_device_models(self, name_option: str = "--name DEVICE") -> str:
        """Return a sentence if this is a run's common model but devices use their own; else "".

        Args:
            name_option: how the reader selects a device's model.
        """
        if not self.is_run or self.device is not None:
            return ""
        record = parse_adaptation_record((find_summary(self.folder) or Summary()).adaptation)
        if record is None or record.false_alarms or not (record.own_model_count or record.private):
            return ""
        others = "devices may use adapted ones"
        if count := record.own_model_count:
            others = (
                f"{count:,} of {format_count(record.devices, 'device')} "
                f"{'uses its' if count == 1 else 'use their'} own: "
                f"the {record.describe_metric(['common', 'used'])}"
            )
        return f"this is the common model, but {others}. Select a device's model with {name_option}"

    def describe_better_model(self, best_option: str = "--best") -> str:
        """Return a sentence about a model that is better than this one; "" if none is known.

        Args:
            best_option: how the reader selects the best model, such as "--best" or "best=True".
        """
        outcome = RunOutcome.from_folder(self.folder)
        if outcome.summary and (worse := outcome.summary.worse_than_former):
            series = escape_unprintable(str(self.folder.resolve().parent))
            if "reason" in worse:
                return f"the model before this run may know more; {series} selects the kept one"
            values = _compare_values(worse["metric"], worse.get("former"), worse.get("new"))
            return f"the model before this run is better ({values}); {series} selects the kept one"
        if self.is_best or (best := outcome.better_round) is None:
            return ""
        better = f"the model after round {best.round}"
        values = _compare_values(best.metric, best.value, best.last_value)
        if not best.has_same_devices:
            values = f"by {escape_unprintable(best.metric)}; other devices evaluated the last one"
        if outcome.best_model:
            return f"{better} is better ({values}); {best_option} selects it"
        return f"{better} was better ({values}), but only evaluate.keep_best saves it"


def choose_model(folder: Path, best: bool | None) -> ModelChoice:
    """Select the weights file to use from a folder, for all commands and `load_model`.

    Args:
        folder: a model folder, a run folder, or the folder of runs that follow each other. Of such
            runs, the latest is taken whose model was not worse than the one before.
        best: whether to take the run's best model, if it has saved one; otherwise its last model.
            None: the best one with `evaluate.prefer_best`.

    Raises:
        ConfigError: if the folder is none of these.
    """
    check_folder_format(folder)
    later_runs: tuple[str, ...] = ()
    if not (folder / RunFiles.CONFIG).is_file():
        # A run folder has model.json too; one with a damaged config.yaml is no model folder.
        if (folder / RunFiles.DESCRIPTION).is_file() and not (folder / RunFiles.CONFIG).exists():
            return ModelChoice(folder, is_run=False)
        if (folder / COMMON_MODEL_FOLDER).is_dir():  # `deploy fetch` has found no hub
            return ModelChoice(folder / COMMON_MODEL_FOLDER, is_run=False)
        if (weights := find_last_model(folder)) is None:
            return _choose_unbeaten_start(folder, best)
        names = [run.name for run in list_runs(folder)]
        folder = weights.parent
        check_folder_format(folder)
        later_runs = tuple(names[names.index(folder.name) + 1 :])
    if best is None:
        best = prefers_best_model(folder)
    has_best = best and (folder / RunFiles.BEST_WEIGHTS).exists()
    file = RunFiles.BEST_WEIGHTS if has_best else resolve_model_file(folder).name
    return ModelChoice(folder, file, later_runs=later_runs)


def _choose_unbeaten_start(folder: Path, best: bool | None) -> ModelChoice:
    """Return the model of earlier runs that stays in use, since no run in a folder has beaten it.

    Raises:
        ConfigError: if this machine has no such model.
    """
    for run in reversed(list_runs(folder)):
        start = read_stored_config(run).get("start_from")
        if (run / RunFiles.SUMMARY).exists() and isinstance(start, str):
            weights = resolve_model_file(run / start)
            if weights.is_file() and TracedModel.from_weights(weights).is_repeated:
                return choose_model(weights.parent, best)
    raise make_no_run_error(folder)


def warn_of_better_start(weights: Path) -> None:
    """Log a warning if `start_from` is of an unfinished run, or of one with a better model."""
    if weights.name == RunFiles.LATEST_WEIGHTS:
        log.warning("start_from is %s", ModelChoice(weights.parent, weights.name).describe())
    if weights.name != RunFiles.WEIGHTS:
        return
    choice = ModelChoice(weights.parent)
    if better := choice.describe_better_model(f"the file {RunFiles.BEST_WEIGHTS}"):
        log.warning("start_from is %s; %s", choice.describe(), better)


def _compare_values(metric: str, better: float | None, worse: float | None) -> str:
    values = f"{format_metric(metric, better)} instead of {format_metric(metric, worse)}"
    return f"{escape_unprintable(metric)} {values}"
