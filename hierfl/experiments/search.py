"""Searches a grid of settings: `hierfl sweep` runs every point, `hierfl tune` finds the best.

`run_tuning` uses successive halving (arXiv 1502.07943): all settings get short runs, the better
half gets runs with twice as many rounds, and so on; the last two get the topology's number of
rounds. Every run starts from the beginning, because the learning rate's schedule depends on the
number of rounds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hierfl.code_copy import freeze_user_code
from hierfl.config import load_config
from hierfl.config.algorithm_choice import choose_algorithm
from hierfl.deploy.ssh.trials.runner import HostRunner
from hierfl.errors import ConfigError
from hierfl.experiments.code_versions import describe_code_versions, exclude_stale_runs
from hierfl.experiments.figure import PLOT_FILE, label_sweep_runs, write_sweep_plot
from hierfl.experiments.html_report import write_experiment_report
from hierfl.experiments.limited_weights import describe_limited_weights
from hierfl.experiments.partial_metrics import describe_final_gap, describe_partial_metrics
from hierfl.experiments.rate_notes import describe_rate_at_grid_end
from hierfl.experiments.settings import expand_grid, hide_grid_secrets
from hierfl.experiments.table import (
    ACCURACY,
    LOSS,
    build_sweep_table,
    format_outcome,
    format_progress,
    get_ranking_metric,
    is_higher_better,
    read_final_metrics,
)
from hierfl.experiments.table_targets import parse_target
from hierfl.experiments.trials import (
    ExperimentTrial,
    TrialRegistry,
    choose_trial_folder,
    load_trial_config,
    make_folder_name,
    make_trial,
    make_trial_in_folder,
    name_trial_algorithm,
    prepare_trial_place,
    run_trials,
)
from hierfl.migrate.experiments import find_trial_name
from hierfl.process.manager import ProcessManager
from hierfl.quoting import format_shell_command
from hierfl.records.json_files import dump_strict_json
from hierfl.runs.folder import report_write_errors
from hierfl.units import format_count

DEFAULT_VALIDATION_SHARE = 0.1
"""The default share of the training set that `run_tuning` holds out for validation."""

FIXED_TUNE_KEYS = ("algorithm.name", "algorithm.rounds", "data.validation", "seed")
"""Keys that have the same value in all runs of a stage of `run_tuning`.

The seed is fixed because it selects the validation samples: the best seed is merely the luckiest.
"""


@freeze_user_code()  # for the table too, which leaves out runs of other code
def run_sweep(
    topology: Path | None,
    varied: Sequence[str],
    overrides: Sequence[str],
    out: Path,
    jobs: int,
    processes: ProcessManager,
    target: str | None = None,
    hosts: HostRunner | None = None,
) -> None:
    """Run `hierfl sweep`: execute one trial per grid point, then write table, plot and report.

    Args:
        topology: the topology file; None for the default topology.
        varied: the grid's axes, each as `key=value,value,...`.
        overrides: `key=value` changes for all runs.
        out: the folder of the table, with a subfolder for each run.
        jobs: the number of runs at a time.
        processes: starts the runs.
        target: the value of `--target`.
        hosts: the machines of `--hosts`.

    Raises:
        HierflError: for any expected error.
    """
    target_value = parse_target(target)
    settings = expand_grid(varied, "--grid", overrides)
    if not settings[0]:
        raise ConfigError("--grid", "is missing", "Give a key and its values: algorithm.lr=0.1,0.2")
    varying_keys = [key for key in settings[0] if len({setting[key] for setting in settings}) > 1]
    named_keys = [*dict.fromkeys([*varying_keys, *(text.partition("=")[0] for text in varied)])]
    place = prepare_trial_place(out, hosts)
    configs = [
        load_trial_config(topology, [*place, *_format_overrides(setting)], out)
        for setting in settings
    ]
    # The table must show the effect of the grid's keys, and not that of another algorithm.
    algorithm = choose_algorithm([config for config in configs if not config.algorithm.is_named])
    configs = [name_trial_algorithm(config, algorithm) for config in configs]
    trials = []
    registry = TrialRegistry(out, topology, overrides)
    with registry.lock_and_load():
        shown_settings = hide_grid_secrets(settings)
        for given, setting, config in zip(settings, shown_settings, configs, strict=True):
            name = make_folder_name(*(f"{key}={setting[key]}" for key in varying_keys)) or "run"
            plain_name = make_folder_name(*(f"{key}={given[key]}" for key in varying_keys)) or name
            stored_name = find_trial_name(out, name, plain_name)
            if stored_name != name:
                name = stored_name
            elif registry.is_taken(name, setting) and registry.is_taken(name, given):
                # A command with other values has taken the name.
                name = make_folder_name(*(f"{key}={setting[key]}" for key in named_keys))
            trials.append(make_trial_in_folder(out / name, config, setting))
        registry.add_trials(trials)
    for progress, trial, time_left in run_trials(trials, jobs, processes, hosts):
        where = ", ".join(f"{key}={trial.setting[key]}" for key in varying_keys) or "as it is"
        print(f"{progress}  {where}: {format_progress(trial)}{time_left}", flush=True)
    with registry.lock_and_load():
        all_trials = exclude_stale_runs(registry.merge_registered_trials(trials))
        table = build_sweep_table(all_trials, target_value)
        print(f"\n{table.text}")  # print first: the folder may be read-only
        table.write(out)
        registry.order_entries(all_trials)
        print(write_sweep_plot(all_trials, out / PLOT_FILE))
        print(f"report: {write_experiment_report(table, label_sweep_runs(all_trials), out)}")
    print(f"results: {out}")


@freeze_user_code()  # for all stages
def run_tuning(
    topology: Path | None,
    overrides: Sequence[str],
    algorithm: str,
    varied: Sequence[str],
    out: Path,
    jobs: int,
    processes: ProcessManager,
    hosts: HostRunner | None = None,
) -> None:
    """Run `hierfl tune`: find the best setting, write tune.json, and print the rankings.

    Args:
        topology: the topology file; None for the default topology.
        overrides: `key=value` changes to the topology.
        algorithm: the value of `algorithm.name`.
        varied: the grid's axes, each as `key=value,value,...`.
        out: the folder of the result and the runs.
        jobs: the number of runs at a time.
        processes: starts the runs.
        hosts: the machines of `--hosts`.

    Raises:
        HierflError: for any expected error.
    """
    fixed = [*prepare_trial_place(out, hosts), *overrides, f"algorithm.name={algorithm}"]
    settings: Sequence[Mapping[str, str]] = expand_grid(varied, "--grid")
    if given := [key for key in FIXED_TUNE_KEYS if key in settings[0]]:
        raise ConfigError(
            f"--grid {given[0]}",
            "all settings are compared with the same value",
            "`hierfl sweep` compares several values of any key.",
        )
    config = load_config(topology, fixed)
    if not config.data.validation and not any(
        text.startswith("data.validation=") for text in overrides
    ):
        fixed.append(f"data.validation={DEFAULT_VALIDATION_SHARE}")
    if config.data.is_own:  # the cloud's data are a test set, which tuning must not use
        fixed.append("evaluate.at=devices")
    config = load_config(topology, fixed)
    share = config.data.validation
    if not share:
        raise ConfigError(
            "data.validation", "is 0, so there are no samples to compare settings with"
        )
    print(
        f"{format_count(len(settings), 'setting')} of {algorithm}, compared on {share:.0%} of the "
        f"training set of {config.data_name}, held out with seed {config.seed}; "
        "the test set is not used"
    )
    stages: list[dict[str, Any]] = []
    # From here on `settings` have no secrets; `points` has the overrides that each stands for.
    given_settings = settings
    settings = hide_grid_secrets(given_settings)
    points = {
        tuple(shown.values()): _format_overrides(setting)
        for shown, setting in zip(settings, given_settings, strict=True)
    }
    for rounds in compute_rounds_per_stage(len(settings), config.algorithm.rounds):
        trials = []
        for setting in settings:
            point = points[tuple(setting.values())]
            folder = choose_trial_folder(
                out / f"rounds-{rounds}", point, _format_overrides(setting)
            )
            trial_overrides = [*fixed, *point, f"algorithm.rounds={rounds}"]
            trials.append(make_trial(topology, trial_overrides, folder, setting))
        # These runs leave out the test set, and try bad settings, on purpose.
        finished = run_trials(trials, jobs, processes, hosts, prints_warnings=False)
        for progress, trial, time_left in finished:
            print(
                f"  {progress}  {' '.join(_format_overrides(trial.setting))}{time_left}", flush=True
            )
        trials = exclude_stale_runs(trials)
        ranked = sorted(trials, key=_compute_rank_key)
        ranking = [_build_ranking_entry(trial) for trial in ranked]
        notes = [*describe_limited_weights(trials), *describe_code_versions(trials)]
        notes += describe_partial_metrics(trials)
        notes += [
            f"Incomplete {trial.folder.name}: {losses}. To repeat it, move {trial.folder} away."
            for trial in trials
            if (losses := trial.describe_losses())
        ]
        stages.append({"rounds": rounds, "ranking": ranking, "notes": notes})
        print(f"after {format_count(rounds, 'round')}:")
        for trial in ranked:
            why = "" if trial.read_summary() else f": {trial.read_failure_reason()}"
            print(f"  {format_outcome(trial)}  {' '.join(_format_overrides(trial.setting))}{why}")
        for note in notes:
            print(note)
        better = [trial.setting for trial in ranked if trial.read_summary()]
        # Keep the better half, rounded up.
        settings = better[: -(-len(ranked) // 2)]
    best = _format_overrides(settings[0])
    result = {
        "algorithm": algorithm,
        "validation": share,
        "seed": config.seed,
        "best": best,
        "rungs": stages,
    }
    print(f"best: {format_shell_command(*(part for text in best for part in ('--set', text)))}")
    for note in describe_rate_at_grid_end(settings[0], given_settings):
        print(note)
    with report_write_errors(out):
        (out / "tune.json").write_text(dump_strict_json(result, indent=2) + "\n", encoding="utf-8")
    print(f"results: {out}")


def compute_rounds_per_stage(setting_count: int, rounds: int) -> list[int]:
    """Return the number of rounds in each stage of successive halving, ending with `rounds`.

    >>> [compute_rounds_per_stage(setting_count, 40) for setting_count in (8, 3, 1)]
    [[10, 20, 40], [20, 40], [40]]
    >>> compute_rounds_per_stage(16, 3)
    [1, 1, 2, 3]
    """
    halvings = max(1, (setting_count - 1).bit_length())
    return [-(-rounds // 2**i) for i in reversed(range(halvings))]


def _format_overrides(setting: Mapping[str, str]) -> list[str]:
    """Return a setting as `key=value` texts."""
    return [f"{key}={value}" for key, value in setting.items()]


def _compute_rank_key(trial: ExperimentTrial) -> tuple[bool, float, float]:
    """Return a trial's sort key: whether its metric is incomplete, the metric, and the loss.

    The metric's sign makes smaller better. Runs whose metrics lack devices sort after the others.
    Failed runs, and runs without a finite value, sort last.
    """
    final_metrics = read_final_metrics(trial)
    metric = get_ranking_metric(trial)
    value = final_metrics.get(metric)
    loss = final_metrics.get(LOSS)
    if loss is None:
        loss = math.inf
    if value is None:
        return True, math.inf, loss
    lacks_devices = bool(describe_final_gap(trial))
    signed_value = -value if is_higher_better(metric, trial.config) else value
    return lacks_devices, signed_value, loss


def _build_ranking_entry(trial: ExperimentTrial) -> dict[str, Any]:
    """Return a line of a ranking in `tune.json`."""
    final_metrics = read_final_metrics(trial)
    shown = (get_ranking_metric(trial), ACCURACY, LOSS)
    metrics = {key: final_metrics[key] for key in shown if key in final_metrics}
    return {
        "setting": _format_overrides(trial.setting),
        **(metrics if trial.read_summary() else {"failed": trial.read_failure_reason()}),
    }
