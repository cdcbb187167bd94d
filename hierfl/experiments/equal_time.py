"""Gives each algorithm of a comparison the number of rounds that fits into the same time.

A round of one algorithm can take many times as long as a round of another, so equal rounds are
unfair. But a run that a clock cuts off would end at a high learning rate, and its privacy noise
depends on its length. So short runs, the pilots, measure each algorithm's pace first. The compared
runs are then ordinary runs with a fixed number of rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from hierfl.config.quantities import parse_duration_s
from hierfl.errors import ConfigError, RunFailed
from hierfl.experiments.trials import ExperimentTrial, filter_trials
from hierfl.file_names import RunFiles
from hierfl.runs.results import read_metrics

TIME_KEY = "time"
"""The key of a trial's setting that holds the seconds which the trial is given."""

FIRST_PILOT_ROUNDS = 3

SECOND_PILOT_SHARE = 0.1
"""A few short rounds tell little of the pace, so a second pilot lasts this share of the time."""

MAX_MISSED_SHARE = 0.1
"""The table names a run whose seconds differ from the given time by more than this share."""

TrialPlanner = Callable[[Path, Mapping[str, Sequence[str]]], list[ExperimentTrial]]
"""Returns all trials for a folder, given further `KEY=VALUE` changes by algorithm."""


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
    """Run the pilots that `out` lacks, and return trials that take about `seconds` each.

    Args:
        seconds: the time of each trial.
        algorithms: the algorithms, as the trials' settings name them.
        out: the comparison's folder.
        plan: makes the trials; an algorithm's first trial serves as its pilot.
        run_pilots: runs trials, one at a time.

    Raises:
        RunFailed: if a pilot fails.
    """

    def measure_pace(stage: int, rounds: Mapping[str, int]) -> dict[str, ExperimentTrial]:
        # A pilot may be shorter than the warm-up, which changes only the learning rate.
        changes = {
            name: [f"algorithm.rounds={count}", "algorithm.warmup=0"]
            for name, count in rounds.items()
        }
        trials = plan(out / f"pilots-{stage}", changes)
        pilots = {name: filter_trials(trials, algorithm=name)[0] for name in rounds}
        # A pilot is never repeated, since other rounds would not match the finished trials.
        if missing := [pilot for pilot in pilots.values() if not pilot.read_summary()]:
            run_pilots(missing)
        return pilots

    pilots = measure_pace(1, dict.fromkeys(algorithms, FIRST_PILOT_ROUNDS))
    longer = {}
    for name, pilot in pilots.items():
        rounds = fit_rounds(pilot, SECOND_PILOT_SHARE * seconds)
        if rounds > FIRST_PILOT_ROUNDS:
            longer[name] = rounds
    pilots |= measure_pace(2, longer)
    changes = {
        name: [f"algorithm.rounds={fit_rounds(pilot, seconds)}"] for name, pilot in pilots.items()
    }
    return [
        replace(trial, setting={**trial.setting, TIME_KEY: f"{seconds:g}"})
        for trial in plan(out, changes)
    ]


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
    round_s = summary["wall_s"] / summary["rounds"]
    # Every run has one first round, which includes the warm-up of PyTorch, and one ending.
    if len(rows) > 1 and rows[-1]["wall_s"] > rows[0]["wall_s"]:
        round_s = (rows[-1]["wall_s"] - rows[0]["wall_s"]) / (rows[-1]["round"] - rows[0]["round"])
    if not round_s:
        raise ConfigError("--time", "the simulated rounds take no time", "Raise `speeds`.")
    rounds: float = summary["rounds"] + (seconds - summary["wall_s"]) / round_s
    return max(1, round(rounds))


def describe_given_time(trials: Sequence[ExperimentTrial]) -> list[str]:
    """Return a table's notes on `--time`, and on the runs that have missed that time."""
    if TIME_KEY not in trials[0].setting:
        return []
    seconds = float(trials[0].setting[TIME_KEY])
    notes = [f"Each algorithm got the rounds that fit into {seconds:g} s at its pilot's pace."]
    for trial in trials:
        summary = trial.read_summary()
        if not summary or summary.get("stopped"):
            continue
        if abs(summary["wall_s"] - seconds) > MAX_MISSED_SHARE * seconds:
            notes.append(
                f"{trial.folder.name} took {summary['wall_s']:.4g} s: its pace has changed since "
                "the pilot, or its rounds are too long. A longer --time evens out both."
            )
    return notes
