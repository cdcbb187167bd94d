"""Validates, executes and registers trials, which are the single runs of an experiment.

Each trial has its own run folder. A repeated command skips the trials that have finished with the
user's present code.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import sys
import time
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import cycle, islice
from math import inf
from pathlib import Path
from typing import Any

import yaml

from hierfl.api.run import run
from hierfl.config import Config, load_config
from hierfl.config.dotted_keys import flatten_to_dotted_keys, replace_config_values
from hierfl.config.hosts import can_use_any_gpu
from hierfl.config.kept_settings import restore_algorithm, restore_kept_settings
from hierfl.config.paths import make_paths_absolute
from hierfl.config.read import read_raw_config
from hierfl.deploy.ssh.trials.runner import HostRunner, TrialFailed
from hierfl.errors import ConfigError, HierflError, ResultWarning, RunFailed, format_error
from hierfl.experiments.stale_runs import REFERENCES_FILE, move_stale_results_aside
from hierfl.experiments.trial_code import freeze_command_code, share_code_copy, warn_of_saved_files
from hierfl.file_names import RunFiles
from hierfl.migrate.experiments import find_trial_name
from hierfl.planning.plan import check_runtime, resolve_config
from hierfl.process import slurm
from hierfl.process.core_shares import build_share_environment
from hierfl.process.manager import (
    ManagedProcess,
    ProcessManager,
    ProcessSpec,
    describe_exit_code,
    make_exit_error,
)
from hierfl.process.replace_file import rename_path, replace_file
from hierfl.quoting import escape_surrogates, escape_unprintable, format_path_argument
from hierfl.records.json_files import find_record
from hierfl.records.summary import Summary
from hierfl.records.summary_file import read_summary
from hierfl.runs.code_record import describe_code_change
from hierfl.runs.earlier_results import has_results, move_results_aside
from hierfl.runs.folder import RESULT_FILES, claim_run_folder, report_write_errors
from hierfl.runs.host_record import (
    check_same_place,
    describe_losses,
    find_pending_attempt,
    list_trial_folders,
)
from hierfl.runs.locks import find_lock_holder, hold_lock
from hierfl.runs.outcome import RunOutcome
from hierfl.runs.resume import ROUNDS_KEY, describe_differences
from hierfl.units import format_duration, join_names

TRIAL_LOG_FILE = Path(RunFiles.LOGS, "run.log")

TRIAL_LOCK_FILE = ".trial.lock"
"""The lock file in a trial's folder; the command that holds the lock runs the trial."""

POLL_INTERVAL_S = 1.0
"""Seconds between checks of the trials that other commands are running."""

MAX_FOLDER_NAME_BYTES = 200
"""The longest name of a run folder, in bytes; file systems allow 255."""


@dataclass(frozen=True)
class ExperimentTrial:
    """One run of an experiment.

    Attributes:
        config: the trial's configuration.
        folder: the trial's run folder.
        setting: the values that distinguish this trial from the others: `algorithm`, `split` and
            `seed`, or keys of the topology.
        exclusion: why the finished run counts as a run without a result; usually "".
        label: the user's name for the trial's algorithm in tables and figures; usually "".
    """

    config: Config
    folder: Path
    setting: Mapping[str, str]
    exclusion: str = field(default="", kw_only=True)
    label: str = field(default="", kw_only=True)

    @property
    def is_done(self) -> bool:
        """Whether the run has finished with the present code, and need not be repeated."""
        is_finished = (self.folder / RunFiles.SUMMARY).exists()
        return is_finished and not self.needs_this_process and not self.describe_code_change()

    def describe_code_change(self) -> str:
        """Return the names of the user's files that have changed since the run began, or ""."""
        return describe_code_change(self.config, self.folder)

    @property
    def needs_this_process(self) -> bool:
        """Whether the trial uses code from `__main__`, which other processes cannot import.

        Such a trial runs in this process, and is run again each time, as its code may have changed.
        """
        return "__main__:" in self.config.to_yaml()

    def read_summary(self) -> Summary | None:
        """Return the summary of a finished run; None if the run has failed or is excluded.

        Raises:
            ConfigError: if the summary is damaged.
        """
        if self.exclusion:
            return None
        return read_summary(self.folder)

    def read_outcome(self) -> RunOutcome:
        """Return the run's outcome; an excluded run is not finished. See `read_summary`."""
        return RunOutcome(self.folder, self.read_summary(), metric=self.config.evaluate.metric)

    def describe_losses(self) -> str:
        """Return which nodes a finished run with `--hosts` has lacked; "" for any other run."""
        return describe_losses(self.folder)

    def read_failure_reason(self) -> str:
        """Return why the last attempt has failed, in one line: the error that ends its log."""
        if self.exclusion:
            return self.exclusion
        try:
            log = (self.folder / TRIAL_LOG_FILE).read_text(encoding="utf-8", errors="replace")
        except OSError:
            return "the run has no log file" if self.folder.exists() else "the run was not started"
        if find_lock_holder(self.folder / TRIAL_LOCK_FILE) is not None:
            return "the run is in use by another command"
        # An error starts unindented. Its further lines are indented, and may quote a node's log.
        end = re.split(r"^(?=\S)", log, flags=re.MULTILINE)[-1]
        quoted = re.findall(r"^[ |]*error: (.*)", end, re.MULTILINE)
        return escape_unprintable(quoted[-1] if quoted else end.partition("\n")[0])


def prepare_trial_place(out: Path, hosts: HostRunner | None) -> list[str]:
    """Return the first overrides of all trials: on hosts, each node has a process.

    Raises:
        ConfigError: if `out` has trials that ran on hosts and the new ones do not, or vice versa.
    """
    for folder in list_trial_folders(out):
        check_same_place(folder, is_on_hosts=hosts is not None)
    return [] if hosts is None else ["runtime=process"]


def make_trial(
    topology: Path | None, overrides: Sequence[str], folder: Path, setting: Mapping[str, str]
) -> ExperimentTrial:
    """Load a topology with overrides, and return it as one run (trial) of an experiment."""
    return make_trial_in_folder(
        folder, load_trial_config(topology, overrides, folder.parent), setting
    )


def load_trial_config(topology: Path | None, overrides: Sequence[str], experiment: Path) -> Config:
    """Return the configuration of a trial in an experiment's folder.

    The trial runs in memory unless `overrides` set `runtime`; a Flower app gets a process per node.

    Raises:
        ConfigError: if a key is wrong.
    """
    runtime = "process" if read_raw_config(topology).get("app") else "memory"
    config = _load_resolved_config(topology, [f"runtime={runtime}", *overrides])
    if not any(text.startswith("adapt") for text in overrides):  # tables show the common model
        config = config.model_copy(update={"adapt": None})
    config = _keep_experiment_settings(config, experiment)
    check_runtime(config)
    return config


def make_trial_in_folder(
    folder: Path, config: Config, setting: Mapping[str, str]
) -> ExperimentTrial:
    """Return the trial for a configuration, after checking any earlier run in its folder.

    Raises:
        ConfigError: if the folder holds a run of another configuration.
    """
    stored_file = folder / RunFiles.CONFIG
    config = restore_kept_settings(config, folder)
    stored = _load_resolved_config(stored_file) if stored_file.exists() else config
    if stored.data.token_targets is None:  # unlike the first trial, whose value `config` has
        config = replace_config_values(config, {"data.token_targets": None})
    stored_values = _flatten_config(stored)
    values = _flatten_config(config)
    if stored_values[ROUNDS_KEY] != values[ROUNDS_KEY] and describe_code_change(config, folder):
        # The run starts again anyway, and `--time` fits the rounds to the new code.
        stored_values[ROUNDS_KEY] = values[ROUNDS_KEY]
    if changed := describe_differences(stored_values, values):
        raise ConfigError(
            "--out",
            f"{stored_file} differs from this run's configuration:\n  " + "\n  ".join(changed),
            "Give another folder.",
        )
    return ExperimentTrial(config, folder, setting)


def _load_resolved_config(topology: Path | None, overrides: Sequence[str] = ()) -> Config:
    """Load and resolve a configuration, treating a stored default metric as not chosen."""
    config = resolve_config(load_config(topology, overrides))
    evaluate = config.evaluate
    is_set = any(text.startswith("evaluate.metric=") for text in overrides)
    # A run's stored config.yaml spells out all keys, even those that the user never set.
    if "format" in read_raw_config(topology) and not is_set:
        evaluate = type(evaluate)(**evaluate.model_dump(exclude_defaults=True))
    return config.model_copy(update={"evaluate": evaluate})


def _keep_experiment_settings(config: Config, experiment: Path) -> Config:
    """Return a configuration that reads and splits data like the first trial of an experiment.

    The trials are compared with each other, so all of them must be scored on the same samples.
    """
    first_config = min(experiment.glob(f"*/{RunFiles.CONFIG}"), default=None)
    if first_config is None:
        return config
    kept = restore_algorithm(config, first_config.parent).algorithm
    if kept.is_named:  # without the first trial's rate, which can depend on its model
        config = name_trial_algorithm(config, kept.name)
    return restore_kept_settings(config, first_config.parent)


def name_trial_algorithm(config: Config, name: str) -> Config:
    """Return a resolved configuration with one of the default algorithms, unless it names one."""
    settings = config.algorithm
    if settings.is_named or config.app is not None:
        return config
    values: dict[str, object] = {"algorithm.name": name}
    if not settings.is_written("lr"):
        values["algorithm.lr"] = None
    if not config.downlink.is_written("codec"):
        values["downlink.codec"] = None
    return resolve_config(replace_config_values(config, values))


def _flatten_config(config: Config) -> dict[str, Any]:
    """Return all keys of a configuration that can change a result, with their values."""
    # A stored `quorum.round_timeout` implies `wait_for_slow_edges` where that key is absent.
    omitted: Any = {"folder": True, "restart": True, "quorum": {"wait_for_slow_edges"}}
    plain = make_paths_absolute(config).model_dump(mode="json", exclude=omitted)
    return flatten_to_dotted_keys(plain, in_lists=False)


def list_setting_values(trials: Sequence[ExperimentTrial], key: str) -> list[str]:
    """Return the distinct values of one key in the trials' settings, in the trials' order."""
    return list(dict.fromkeys(trial.setting[key] for trial in trials if key in trial.setting))


def filter_trials(trials: Sequence[ExperimentTrial], /, **values: str) -> list[ExperimentTrial]:
    """Return the trials whose settings have all the given values."""
    return [trial for trial in trials if values.items() <= trial.setting.items()]


def make_folder_name(*words: object) -> str:
    """Join words into a safe folder name; the end of a long name is replaced by a hash.

    >>> make_folder_name("my_package.algo:Own", "algorithm.lr=0.1", 3)
    'my_package.algo_Own-algorithm.lr=0.1-3'
    """
    name = "-".join(re.sub(r"[^\w.=,+-]+", "_", str(word)) for word in words)
    if len(name.encode()) <= MAX_FOLDER_NAME_BYTES:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:12]
    return f"{name.encode()[: MAX_FOLDER_NAME_BYTES - 13].decode(errors='ignore')}-{digest}"


def choose_trial_folder(parent: Path, given: Sequence[str], shown: Sequence[str]) -> Path:
    """Return the folder for a trial's words, `given` with secrets and `shown` without."""
    return parent / find_trial_name(parent, make_folder_name(*shown), make_folder_name(*given))


def run_trials(
    trials: Sequence[ExperimentTrial],
    jobs: int,
    processes: ProcessManager,
    hosts: HostRunner | None = None,
    prints_warnings: bool = True,
) -> Iterator[tuple[str, ExperimentTrial, str]]:
    """Run the unfinished trials; yield the finished trials first, then each trial as it ends.

    Each run has its own process, because the C library does not return freed memory to the system.
    If a trial fails, for example because its learning rate is too high, the others continue. Within
    a Slurm job, the trials are distributed over the job's machines. Trials that another command is
    running are waited for. All trials use the user's code as it is now: a trial that has finished
    with other code is repeated, and its results move to a subfolder.

    Args:
        trials: the trials.
        jobs: the number of runs at a time.
        processes: starts the runs.
        hosts: the machines on which the trials run instead, one after the other.
        prints_warnings: whether to print the warnings about the results at the end.

    Yields:
        The progress, such as `3/12`; the trial; and the remaining time as text, with two leading
        spaces. The time is estimated from the runs of this call; it is "" before the first of these
        runs, and at the end.

    Raises:
        HierflError: if no trial has a result, with the end of the last trial's log; raised at once
            for a configuration error. The caller must stop the other processes.
    """
    with freeze_command_code(trials[0].folder.parent):
        pending = {trial.folder: trial.config for trial in trials if not trial.is_done}
        local = pending.values() if hosts is None else ()  # hosts get a copy of all files
        with share_code_copy(pending) as environment, warn_of_saved_files(local):
            finished = _iter_finished_trials(trials, jobs, processes, hosts, environment)
            yield from _add_progress(finished, len(trials) - len(pending), len(trials))
    if prints_warnings:
        _print_result_warnings(trials)


def _print_result_warnings(trials: Sequence[ExperimentTrial]) -> None:
    """Print each different warning about the trials' results once."""
    names_by_line: dict[str, list[str]] = {}
    for trial in trials:
        outcome = RunOutcome.from_folder(trial.folder)
        if outcome.is_finished:
            for finding in outcome.findings:
                names_by_line.setdefault(str(finding), []).append(trial.folder.name)
    for line, names in names_by_line.items():
        print(f"warning: {join_names(names)}: {line}", file=sys.stderr)


def _add_progress(
    finished: Iterator[tuple[ExperimentTrial, HierflError | None]], done_before: int, total: int
) -> Iterator[tuple[str, ExperimentTrial, str]]:
    """Yield and raise what `run_trials` does, given each trial as it ends with its error."""
    has_results = False
    begin = time.monotonic()
    for number, (trial, error) in enumerate(finished, 1):
        newly_run = number - done_before
        remaining = total - number
        has_results |= error is None
        # Exit code 2 is a ConfigError, which the other trials would probably repeat.
        if error and not has_results and (error.exit_code == 2 or not remaining):
            raise error
        seconds_left = (time.monotonic() - begin) / newly_run * remaining if newly_run > 0 else 0.0
        yield (
            f"{number}/{total}",
            trial,
            f"  {format_duration(seconds_left)} left" if seconds_left else "",
        )


def _iter_finished_trials(
    trials: Sequence[ExperimentTrial],
    jobs: int,
    processes: ProcessManager,
    hosts: HostRunner | None,
    environment: Mapping[str, str],
) -> Iterator[tuple[ExperimentTrial, HierflError | None]]:
    """Yield each trial as it ends, with its error, or None if the trial has succeeded."""
    if hosts is not None:
        hosts.plan({trial.folder: trial.config for trial in trials})
    pending = []
    for trial in sorted(trials, key=lambda trial: not trial.is_done):
        if trial.needs_this_process:
            yield trial, _run_in_this_process(trial)
        elif trial.is_done:
            yield trial, None
        else:
            pending.append(trial)
    if hosts is not None:
        yield from _run_on_hosts(pending, hosts, has_results=len(pending) < len(trials))
    elif pending:
        with slurm.requeue_at_time_limit():
            yield from _run_in_processes(pending, jobs, processes, environment)


def _run_on_hosts(
    pending: list[ExperimentTrial], hosts: HostRunner, has_results: bool
) -> Iterator[tuple[ExperimentTrial, HierflError | None]]:
    """Run the trials on other machines, beginning with any that may still be running there."""
    for trial in sorted(pending, key=lambda trial: not find_pending_attempt(trial.folder)):
        try:
            move_stale_results_aside(trial.config, trial.folder)
            hosts.run(trial.config, trial.folder)
            # The machines may have finished a run that an earlier command began with other code.
            if move_stale_results_aside(trial.config, trial.folder):
                hosts.run(trial.config, trial.folder)
        except TrialFailed as error:
            _append_to_log(trial, f"{format_error(error)}\nerror: {error.reason}")
            if error.would_repeat and not has_results:
                raise
            yield trial, error
        else:
            has_results = True
            yield trial, None


@dataclass(frozen=True)
class _TrialSlot:
    """One of the parallel slots of an experiment, which runs one trial at a time.

    Attributes:
        machine: a machine of the Slurm job; None: this machine.
        index: the slot's number on its machine, which selects one of the job's GPUs.
    """

    machine: slurm.SlurmMachine | None
    index: int


def _run_in_processes(
    pending: list[ExperimentTrial],
    jobs: int,
    processes: ProcessManager,
    environment: Mapping[str, str],
) -> Iterator[tuple[ExperimentTrial, HierflError | None]]:
    """Run each trial in a free slot, unless another command runs it; yield trials as they end."""
    free_slots = _list_job_slots(jobs)
    # Fixed for all trials, so that a trial's threads do not depend on when the others end.
    jobs_by_machine = Counter(slot.machine for slot in free_slots[: len(pending)])
    running: dict[ManagedProcess, tuple[ExperimentTrial, ExitStack, _TrialSlot]] = {}
    with ExitStack() as locks:
        while pending or running:
            for trial in [*pending]:
                if free_slots and (lock := _try_lock_trial(trial)):
                    locks.push(lock)
                    pending.remove(trial)
                    # Another command may have finished the trial before this one got the lock.
                    if trial.is_done:
                        lock.close()
                        yield trial, None
                    else:
                        slot = free_slots.pop(0)
                        share = build_share_environment(jobs_by_machine[slot.machine])
                        command = _prepare_trial_command(trial, slot, {**environment, **share})
                        running[processes.start(command)] = trial, lock, slot
            # A trial that is pending despite a free slot is locked by another command. The release
            # of that lock sends no signal, so it has to be polled.
            until = time.monotonic() + POLL_INTERVAL_S if pending and free_slots else inf
            if (pending or running) and (process := processes.wait_for_next_exit(until)):
                trial, lock, slot = running.pop(process)
                code = process.exit_code
                if (
                    not (trial.folder / RunFiles.SUMMARY).exists()
                    and slot.machine
                    and slot.machine not in slurm.list_job_machines()
                ):
                    lock.close()  # the Slurm job has lost this machine: try another
                    pending.append(trial)
                    continue
                free_slots.append(slot)
                if code and code < 0:  # a killed process cannot log its own error
                    _append_to_log(trial, f"error: the run ended with {describe_exit_code(code)}")
                lock.close()
                yield trial, make_exit_error(process) if code else None


def _list_job_slots(jobs: int) -> list[_TrialSlot]:
    """Return one slot per parallel run, using the cores of all machines in turn."""
    machines = slurm.list_job_machines()
    if not machines:
        return [_TrialSlot(None, index) for index in range(jobs)]
    slots = [
        _TrialSlot(machine, core)
        for core in range(max(machine.cores for machine in machines))
        for machine in machines
        if core < machine.cores
    ]
    return [*islice(cycle(slots), jobs)]


def _try_lock_trial(trial: ExperimentTrial) -> ExitStack | None:
    """Lock a trial and return the lock, which `close` releases; None if it is already locked."""
    with report_write_errors(trial.folder), ExitStack() as lock, suppress(RunFailed):
        trial.folder.parent.mkdir(parents=True, exist_ok=True)
        trial.folder.mkdir(mode=0o700, exist_ok=True)
        lock.enter_context(hold_lock(trial.folder / TRIAL_LOCK_FILE, str(trial.folder)))
        return lock.pop_all()
    return None


def _append_to_log(trial: ExperimentTrial, text: str) -> None:
    """Add a line to the log of a trial, unless the disk is full."""
    with suppress(OSError):
        (trial.folder / TRIAL_LOG_FILE).parent.mkdir(exist_ok=True)
        with (trial.folder / TRIAL_LOG_FILE).open("a", encoding="utf-8") as log:
            log.write(f"{escape_surrogates(text)}\n")


def _remove_files(folder: Path, *names: str) -> None:
    for file in (folder / name for name in names):
        if file.is_file():
            file.unlink()


def _clear_trial_folder(folder: Path) -> None:
    """Prepare a trial's folder for a start at round 1; results move to a subfolder."""
    if not folder.exists():
        return
    with report_write_errors(folder), hold_lock(folder / RunFiles.LOCK, str(folder)):
        if has_results(folder):
            earlier = move_results_aside(folder, with_checkpoints=True)
            with suppress(FileNotFoundError):
                rename_path(folder / REFERENCES_FILE, earlier / REFERENCES_FILE)
            print(f"warning: the former results are kept in {earlier}", file=sys.stderr)
        with suppress(FileNotFoundError):
            shutil.rmtree(folder / RunFiles.CHECKPOINTS)
        _remove_files(folder, *RESULT_FILES, RunFiles.FACTS)


def _run_in_this_process(trial: ExperimentTrial) -> HierflError | None:
    """Run a trial in this process, from its first round; return its error or None."""
    move_stale_results_aside(trial.config, trial.folder)
    _clear_trial_folder(trial.folder)
    _remove_files(trial.folder, RunFiles.CONFIG)
    try:
        # The warnings of all trials are told together, at the end.
        with warnings.catch_warnings(action="ignore", category=ResultWarning):
            run(yaml.safe_load(trial.config.to_yaml()), out=trial.folder, progress=False)
    except HierflError as error:
        _append_to_log(trial, format_error(error))
        return error
    return None


def _prepare_trial_command(
    trial: ExperimentTrial, slot: _TrialSlot, environment: Mapping[str, str]
) -> ProcessSpec:
    """Return the command that resumes a trial with checkpoints, or starts it from scratch."""
    config = trial.config
    folder = trial.folder
    move_stale_results_aside(config, folder)
    # A run in memory has no checkpoints, but keeps the records of its samples in their folder.
    unfinished = (
        config.runtime != "memory"
        and (folder / RunFiles.CHECKPOINTS).exists()
        and not trial.describe_code_change()
    )
    if not unfinished:
        _clear_trial_folder(folder)
    with claim_run_folder(config, folder, resume=unfinished, nodes=config.tree.roles):
        pass  # writes config.yaml
    source_argument = "--resume" if unfinished else format_path_argument(folder / RunFiles.CONFIG)
    arguments = ["-m", "hierfl", "run", source_argument, "--out", str(folder)]
    command = ProcessSpec("run", folder.name, arguments, folder / TRIAL_LOG_FILE)
    gpu = slot.index if can_use_any_gpu(config, config.tree.roles) else None
    if slot.machine:
        return replace(
            command, environment=environment, remote_prefix=slot.machine.build_command_prefix(gpu)
        )
    return replace(command, environment={**environment, **slurm.build_gpu_environment(gpu)})


# -- the list of all trials ------------------------------------------------------------------------


REGISTRY_LOCK_TIMEOUT_S = 600.0
"""Seconds to wait for the registry while another command checks trials or writes the table."""


class TrialRegistry:
    """The list of an experiment's trials in trials.json: each trial's setting by folder name.

    Several commands can add trials. This lets the jobs of a Slurm array, each with some of the
    values, write one common table.

    Args:
        out: the experiment's folder.
        topology: the topology file; None for the default topology.
        overrides: the `KEY=VALUE` changes for all trials. Only trials with the same topology and
            overrides appear in the same table.
    """

    def __init__(self, out: Path, topology: Path | None, overrides: Sequence[str]) -> None:
        self._out = out
        common = json.dumps([read_raw_config(topology), sorted(overrides)], default=str)
        self._experiment_digest = hashlib.sha256(common.encode()).hexdigest()[:12]
        self._entries: dict[str, Any] = {}

    @contextmanager
    def lock_and_load(self) -> Iterator[None]:
        """Lock and read trials.json; other commands wait until the `with` block ends.

        A read-only folder is read without the lock.
        """
        with ExitStack() as stack:
            with suppress(OSError):
                self._out.mkdir(parents=True, exist_ok=True)
                stack.enter_context(
                    hold_lock(self._out / ".trials.lock", str(self._out), REGISTRY_LOCK_TIMEOUT_S)
                )
            self._entries = (
                find_record(self._out / RunFiles.TRIALS, dict[str, Any]) or self._entries
            )
            yield

    def is_taken(self, name: str, setting: Mapping[str, str]) -> bool:
        """Return whether a folder name is registered for another setting of the same table."""
        return self._get_registered_settings().get(name, setting) != setting

    def add_trials(self, trials: Sequence[ExperimentTrial]) -> None:
        """Add trials to trials.json; call this inside `lock_and_load`."""
        for trial in trials:
            self._entries[trial.folder.name] = {
                "setting": trial.setting,
                "common": self._experiment_digest,
            }
            if trial.label:
                self._entries[trial.folder.name]["label"] = trial.label
        self._write_entries()

    def order_entries(self, trials: Sequence[ExperimentTrial]) -> None:
        """Give trials.json the order of a table, for plots; call this inside `lock_and_load`."""
        # A row's first trial can be the placeholder of a missing seed, which has no entry.
        rows: dict[tuple[str, ...], list[str]] = {}
        for trial in trials:
            row = tuple(value for key, value in trial.setting.items() if key != "seed")
            rows.setdefault(row, []).append(trial.folder.name)
        names = [name for row in rows.values() for name in row if name in self._entries]
        self._entries = dict.fromkeys(names) | self._entries
        self._write_entries()

    def _write_entries(self) -> None:
        with suppress(OSError):  # the first trial will report an unwritable folder
            replace_file(self._out / RunFiles.TRIALS, json.dumps(self._entries, indent=2).encode())

    def merge_registered_trials(
        self, trials: Sequence[ExperimentTrial]
    ) -> Sequence[ExperimentTrial]:
        """Return `trials` plus the trials that other commands have started, sorted by setting.

        Placeholders are added for missing seeds, so that no mean covers fewer seeds than the table
        states. If there are no other trials, `trials` is returned unchanged.
        """
        own_settings = [trial.setting for trial in trials]
        merged = [*trials]
        for name, setting in self._get_registered_settings().items():
            if setting.keys() == own_settings[0].keys() and all(
                t.setting != setting for t in merged
            ):
                with suppress(ConfigError):  # the trial has not started
                    folder = self._out / name
                    config = _load_resolved_config(folder / RunFiles.CONFIG)
                    label = str(self._entries[name].get("label", ""))
                    merged.append(ExperimentTrial(config, folder, setting, label=label))
        if len(merged) == len(trials):
            return trials
        for seed in list_setting_values(merged, "seed"):
            for trial in [*merged]:
                setting = {**trial.setting, "seed": seed}
                if all(other.setting != setting for other in merged):
                    folder = self._out / make_folder_name(*setting.values())
                    merged.append(replace(trial, folder=folder, setting=setting))
        return sorted(
            merged,
            key=lambda trial: [_make_sort_key(trial.setting[key]) for key in own_settings[0]],
        )

    def _get_registered_settings(self) -> dict[str, Mapping[str, str]]:
        return {
            name: entry["setting"]
            for name, entry in self._entries.items()
            if isinstance(entry, dict) and entry.get("common") == self._experiment_digest
        }


def _make_sort_key(value: str) -> tuple[float, str]:
    """Return a key that sorts numbers by their size, before texts.

    >>> sorted(["b", "10", "1e-3", "a", "9"], key=_make_sort_key)
    ['1e-3', '9', '10', 'a', 'b']
    """
    is_number = re.fullmatch(r"-?\d+\.?\d*(e[-+]?\d+)?", value)
    return (float(value), "") if is_number else (float("inf"), value)
