"""Gives each algorithm of a comparison the number of rounds that fits into the same time.

A round of one algorithm can take many times as long as a round of another, so equal rounds are
unfair. But a run that a clock cuts off would end at a high learning rate, and its privacy noise
depends on its length. So short runs, the pilots, measure each algorithm's pace first. The compared
runs are then ordinary runs with a fixed number of rounds. If an algorithm's first run misses the
time, it becomes a pilot too, and the rounds are corrected. An edit of the user's code can change
the pace, so the rounds are then chosen again.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from hierfl.config.quantities import parse_duration_s
from hierfl.errors import ConfigError, RunFailed
from hierfl.experiments.trials import ExperimentTrial, filter_trials
from hierfl.file_names import RunFiles
from hierfl.records.code import CodeRecord
from hierfl.records.json_files import JsonRow, find_record, write_record
from hierfl.records.metrics import read_metrics
from hierfl.runs.code_record import hash_user_sources
from hierfl.runs.folder import report_write_errors

TIME_KEY = "time"
"""The key of a trial's setting that holds the seconds which the trial is given."""

CHOSEN_ROUNDS_FILE = "rounds.json"
"""The file in a comparison's folder with the given time, and each algorithm's rounds and code."""

FIRST_PILOT_ROUNDS = 3

NO_WARMUP = "algorithm.warmup=0"
"""A pilot may be shorter than the warm-up, which changes only the learning rate."""

SECOND_PILOT_SHARE = 0.1
"""A few short rounds tell little of the pace, so a second pilot lasts this share of the time."""

MAX_MISSED_SHARE = 0.1
"""A run has missed the given time if its seconds differ from it by more than this share."""

TrialPlanner = Callable[[Path, Mapping[str, Sequence[str]]], list[ExperimentTrial]]
"""Returns some algorithms' trials for a folder, given further `KEY=VALUE` changes for each."""


@dataclass(frozen=True)
class _ChosenRounds:
    """The rounds of an algorithm, and the user's code whose pace they fit."""

    count: int
    code: CodeRecord


def parse_time(time: str | None, overrides: Sequence[str]) -> float | None:
    """Return the seconds of `--time`; None without that option.

    Args:
        time: the option's value.
        overrides: the `KEY=VALUE` changes of the comparison and of all its algorithms.

    Raises:
        ConfigError: if the value is no duration above 0, or an override sets the rounds.
    """
    if time is None:
        return None
    try:
        seconds = parse_duration_s(time)
    except ValueError as error:
        raise ConfigError("--time", str(error)) from None
    if not seconds:
        raise ConfigError("--time", "should be above 0")
    if any(text.startswith("algorithm.rounds=") for text in overrides):
        raise ConfigError(
            "--time", "chooses the rounds itself", "Remove rounds from --algorithms and --set."
        )
    return seconds


def plan_timed_trials(
    seconds: float,
    algorithms: Sequence[str],
    out: Path,
    plan: TrialPlanner,
    run_pilots: Callable[[Sequence[ExperimentTrial]], None],
) -> list[ExperimentTrial]:
    """Return trials that take about `seconds` each; algorithms that `out` lacks run pilots first.

    Args:
        seconds: the time of each trial.
        algorithms: the algorithms, as the trials' settings name them.
        out: the comparison's folder.
        plan: makes the trials; an algorithm's first trial serves as its pilot.
        run_pilots: runs trials, one at a time.

    Raises:
        ConfigError: if `out` has runs that were given another time.
        RunFailed: if a pilot fails.
    """

    def run_first_trials(
        folder: Path, rounds: Mapping[str, int], *overrides: str
    ) -> dict[str, ExperimentTrial]:
        trials = plan(folder, _format_rounds(rounds, *overrides))
        pilots = {name: filter_trials(trials, algorithm=name)[0] for name in rounds}
        # With the same code, a pilot is never repeated: other rounds would not match the trials.
        missing = [
            pilot
            for pilot in pilots.values()
            if not pilot.read_summary() or pilot.describe_code_change()
        ]
        if missing:
            run_pilots(missing)
        return pilots

    chosen = _forget_stale_rounds(out, seconds, algorithms, plan)
    rounds = {name: FIRST_PILOT_ROUNDS for name in algorithms if name not in chosen}
    pilots = run_first_trials(out / "pilots-1", rounds, NO_WARMUP)
    rounds = {
        name: count
        for name, pilot in pilots.items()
        if (count := fit_rounds(pilot, SECOND_PILOT_SHARE * seconds)) > FIRST_PILOT_ROUNDS
    }
    pilots |= run_first_trials(out / "pilots-2", rounds, NO_WARMUP)
    rounds = {name: fit_rounds(pilot, seconds) for name, pilot in pilots.items()}
    for name, trial in run_first_trials(out, rounds).items():
        # Heat, or a link that lets bursts through, shows only in a run of the full length.
        if _has_missed_time(trial, seconds) and fit_rounds(trial, seconds) != rounds[name]:
            rounds[name] = fit_rounds(trial, seconds)
            _move_to_pilots(trial)
        fitted = _ChosenRounds(rounds[name], CodeRecord(hash_user_sources(trial.config)))
        chosen = {name: fitted} | _read_chosen_rounds(out, seconds)
        _write_chosen_rounds(out, seconds, chosen)
    return [
        replace(trial, setting={**trial.setting, TIME_KEY: f"{seconds:g}"})
        for trial in plan(out, _format_rounds({name: chosen[name].count for name in algorithms}))
    ]


def _format_rounds(rounds: Mapping[str, int], *overrides: str) -> dict[str, list[str]]:
    return {name: [f"algorithm.rounds={count}", *overrides] for name, count in rounds.items()}


def _forget_stale_rounds(
    out: Path, seconds: float, algorithms: Sequence[str], plan: TrialPlanner
) -> dict[str, _ChosenRounds]:
    """Return the stored rounds, after removing those of `algorithms` whose code has changed."""
    stored = _read_chosen_rounds(out, seconds)
    counts = {name: stored[name].count for name in algorithms if name in stored}
    configs = {
        trial.setting["algorithm"]: trial.config for trial in plan(out, _format_rounds(counts))
    }
    chosen = dict(stored)
    for name, config in configs.items():
        if stored[name].code.list_changed_files(CodeRecord(hash_user_sources(config))):
            del chosen[name]
    if chosen != stored:  # now, so that an interrupted command does not come back to these rounds
        _write_chosen_rounds(out, seconds, chosen)
    return chosen


def _write_chosen_rounds(out: Path, seconds: float, chosen: Mapping[str, _ChosenRounds]) -> None:
    content = {
        "seconds": seconds,
        "rounds": {name: rounds.count for name, rounds in chosen.items()},
        "code": {name: rounds.code.files for name, rounds in chosen.items()},
    }
    with report_write_errors(out):
        write_record(out / CHOSEN_ROUNDS_FILE, content, indent=2)


def _read_chosen_rounds(out: Path, seconds: float) -> dict[str, _ChosenRounds]:
    """Return the rounds that earlier commands have chosen for `seconds`, by algorithm."""

    def convert(content: JsonRow) -> tuple[float, dict[str, _ChosenRounds]]:
        code = dict(content.get("code", {}))
        return float(content["seconds"]), {
            name: _ChosenRounds(count, CodeRecord(dict(code.get(name, {}))))
            for name, count in dict(content["rounds"]).items()
        }

    # Without the file, finished pilots give the rounds again.
    earlier_s, rounds = find_record(out / CHOSEN_ROUNDS_FILE, convert) or (seconds, {})
    if earlier_s != seconds:
        problem = f"the runs in {out} were given {earlier_s:g} s, not {seconds:g} s"
        raise ConfigError("--out", problem, "Give another folder.")
    return rounds


def _move_to_pilots(trial: ExperimentTrial) -> None:
    """Move a finished trial's folder into the first free place among the later pilots."""
    out = trial.folder.parent
    places = (out / f"pilots-{stage}" / trial.folder.name for stage in itertools.count(3))
    place = next(place for place in places if not place.exists())
    with report_write_errors(out):
        place.parent.mkdir(exist_ok=True)
        trial.folder.rename(place)


def _has_missed_time(trial: ExperimentTrial, seconds: float) -> bool:
    """Return whether a trial has run all of its rounds, in a time that is far from `seconds`."""
    summary = trial.read_summary()
    if not summary or summary.stopped:
        return False
    return abs(summary.wall_s - seconds) > MAX_MISSED_SHARE * seconds


def fit_rounds(pilot: ExperimentTrial, seconds: float) -> int:
    """Return the number of rounds, at least 1, with which a run like a pilot takes `seconds`.

    Raises:
        RunFailed: if the pilot has failed.
    """
    summary = pilot.read_summary()
    if not summary:
        raise RunFailed(
            f"the pilot in {pilot.folder} has failed: {pilot.read_failure_reason()}",
            f"Correct the settings of {pilot.setting['algorithm']}, or repeat the command.",
        )
    rows, _ = read_metrics(pilot.folder / RunFiles.METRICS)
    round_s = summary.wall_s / summary.rounds
    # Every run has one first round, which includes the warm-up of PyTorch, and one ending.
    if len(rows) > 1 and rows[-1]["wall_s"] > rows[0]["wall_s"]:
        round_s = (rows[-1]["wall_s"] - rows[0]["wall_s"]) / (rows[-1]["round"] - rows[0]["round"])
    if not round_s:
        raise ConfigError("--time", "the simulated rounds take no time", "Raise `speeds`.")
    rounds: float = summary.rounds + (seconds - summary.wall_s) / round_s
    return max(1, round(rounds))


def describe_given_time(trials: Sequence[ExperimentTrial]) -> list[str]:
    """Return a table's notes on `--time`, and on the runs that have missed that time."""
    if TIME_KEY not in trials[0].setting:
        return []
    seconds = float(trials[0].setting[TIME_KEY])
    notes = [f"Each algorithm got the rounds that fit into {seconds:g} s at its pilot's pace."]
    for trial in trials:
        if _has_missed_time(trial, seconds) and (summary := trial.read_summary()):
            notes.append(
                f"{trial.folder.name} took {summary.wall_s:.4g} s: the machines' "
                "pace varies, or its rounds are too long. A longer --time evens out both."
            )
    return notes
