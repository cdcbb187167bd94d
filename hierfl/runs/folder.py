"""Creates, checks and locks run folders and state folders."""

from __future__ import annotations

import errno
import os
import re
import socket
import zlib
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from itertools import count
from pathlib import Path

from hierfl.checkpoint.store import make_private_folder
from hierfl.config import CLOUD, Config, load_config
from hierfl.config.addresses import is_loopback, split_address
from hierfl.config.digest import collect_run_values
from hierfl.config.kept_settings import restore_algorithm
from hierfl.config.paths import make_paths_absolute
from hierfl.config.secrets import choose_file_mode, protect_topology_file
from hierfl.config.stored_config import read_run_release
from hierfl.config.yaml_dialect import format_inline_value
from hierfl.errors import ConfigError, RunFailed
from hierfl.file_names import NodeFiles, RunFiles
from hierfl.migrate.run_config import migrate_run_values
from hierfl.process.replace_file import replace_file
from hierfl.process.service_advice import choose_advice
from hierfl.quoting import format_shell_command, quote_shell_path
from hierfl.records.metrics import read_metrics
from hierfl.runs.code_record import record_code
from hierfl.runs.earlier_results import copy_finished_run, has_results
from hierfl.runs.failure import record_failure
from hierfl.runs.locks import find_lock_holder, hold_lock
from hierfl.runs.resume import (
    ROUNDS_KEY,
    check_resumable,
    describe_differences,
    describe_release_change,
    has_trained_checkpoint,
)
from hierfl.units import format_count
from hierfl.version import __version__

RESULT_FILES = (
    RunFiles.METRICS,
    RunFiles.EVENTS,
    RunFiles.SUMMARY,
    RunFiles.WEIGHTS,
    RunFiles.APP_WEIGHTS,
    RunFiles.APP_ARRAYS,
    RunFiles.CHECKPOINTS,
    RunFiles.REPORT,
    RunFiles.BASELINE,
    RunFiles.NODES,
)
RESUMABLE_FILES = (RunFiles.METRICS, RunFiles.EVENTS, RunFiles.CHECKPOINTS)
"""A folder that has any of these files holds a run that can be resumed."""

FIRST_ROUND_FILES = (*RESUMABLE_FILES, RunFiles.NODES)
"""The results that can exist before a run's first round has ended."""

FIRST_ROUND_FILE_PATTERN = re.compile(
    r"(.+/)?[^/]+\.(lock|part|1\.state|privacy\.json|trained)|replies/([a-z-]+|traffic\.json)"
)
"""Matches the files that can exist below `checkpoints` before a run's first round has ended."""

RESUME_COMMAND = "hierfl run --resume --out {out}"

FitCheck = Callable[[Path], None]
"""Raises a HierflError if the present code and data do not fit the run in a folder."""


@contextmanager
def claim_run_folder(
    config: Config,
    out: Path | None,
    *,
    source: Path | None = None,
    resume: bool = False,
    nodes: Collection[str] = (CLOUD,),
    accept_loss: bool = False,
    launched: bool = False,
    check_fit: FitCheck = lambda folder: None,
) -> Iterator[tuple[Path, list[str]]]:
    """Create and lock a run folder, and write the configuration to it.

    Args:
        config: the resolved configuration.
        out: the run folder; None creates a new folder, runs/NAME-TIME.
        source: the file of the configuration. If it is the folder's own `config.yaml`, it is not
            overwritten, even if the command line changes some keys.
        resume: whether the folder may have an unfinished run of the same configuration.
        nodes: the nodes whose state is in the folder.
        accept_loss: whether to resume if some of the state is lost.
        launched: whether the launcher, which started this process, has already locked the folder.
        check_fit: a launcher's check before it resumes. A cloud by itself checks when it has built
            its model, and then calls `record_resumed_code`.

    Yields:
        The folder, and messages for the user.

    If the run in the folder has failed before the end of its first round, its files are removed,
    and a new run starts, also with another configuration.

    Raises:
        ConfigError: the folder has another run, or one whose state is lost.
        RunFailed: another process uses the folder, or it cannot be written to.
    """
    folder = out or Path("runs") / f"{config.name}-{datetime.now():%Y%m%d-%H%M%S}"
    with ExitStack() as stack:
        with report_write_errors(folder):
            if out is None:
                folder = create_unique_folder(folder)
            folder.parent.mkdir(parents=True, exist_ok=True)
            folder.mkdir(mode=0o700, exist_ok=True)
            if not launched:
                stack.enter_context(hold_lock(folder / RunFiles.LOCK, str(folder)))
            if not launched and _clear_failed_start(config, folder, keep_same=resume):
                _store_config(config, folder / RunFiles.CONFIG)
            else:
                refuse_existing_results(folder, resume)
                _write_config(config, folder / RunFiles.CONFIG, source, may_renew=not launched)
            messages = check_resumable(config, folder, nodes, accept_loss) if resume else []
            is_trained = resume and has_trained_checkpoint(folder)
            if is_trained:
                check_fit(folder)
            if resume and not launched and _has_rounds(folder):
                messages += describe_release_change(folder)
            if not launched and not (is_trained and [*nodes] == [CLOUD]):
                messages += record_code(config, folder, resumes=resume and _has_rounds(folder))
            if out is None:
                messages += _suggest_resuming_last_run(config, folder, one_node=resume)
        with record_failure(folder):
            yield folder, messages


def record_resumed_code(config: Config, folder: Path) -> list[str]:
    """Record the code with which a cloud resumes its run; return warnings if it has changed."""
    with report_write_errors(folder):
        return record_code(config, folder, resumes=_has_rounds(folder))


def _has_rounds(folder: Path) -> bool:
    """Return whether the run in a folder has finished a round."""
    metrics = folder / RunFiles.METRICS
    return metrics.is_file() and metrics.stat().st_size > 0


def has_rounds_override(overrides: Sequence[str]) -> bool:
    """Return whether any of the `KEY=VALUE` overrides sets `algorithm.rounds`."""
    return any(text.startswith(f"{ROUNDS_KEY}=") for text in overrides)


def change_run_config(
    folder: Path,
    overrides: Sequence[str],
    accept_loss: bool = False,
    check_fit: FitCheck = lambda folder: None,
) -> list[str]:
    """Change a run's configuration before the run is resumed; return messages for the user.

    Two kinds of change are allowed. Keys that may differ between nodes can get new values, such as
    `data.root` when the data have moved. And a run, finished or not, can get more rounds; the
    results of a finished run are then copied to earlier-N, and its summary is renamed to
    summary-ROUNDS.json.

    Args:
        folder: the run folder.
        overrides: the changes, each as `KEY=VALUE`.
        accept_loss: whether to resume even if some node's state is lost.
        check_fit: called before anything is changed.

    Raises:
        ConfigError: if any other key changes, the run cannot be resumed, or the number of rounds
            does not increase.
        RunFailed: if another process uses the folder, or the folder cannot be written to.
    """
    file = folder / RunFiles.CONFIG
    with report_write_errors(folder), hold_lock(folder / RunFiles.LOCK, str(folder)):
        config = load_config(file)
        changed = load_config(file, list(overrides))
        former_rounds = config.algorithm.rounds
        rounds = changed.algorithm.rounds
        summary = folder / RunFiles.SUMMARY
        is_repeated = rounds == former_rounds and not summary.exists()  # after an interruption
        if (
            has_rounds_override(overrides)
            and not is_repeated
            and (problem := _explain_unextendable_run(config, rounds))
        ):
            given = format_shell_command(f"start_from={format_inline_value(str(folder))}")
            raise ConfigError(ROUNDS_KEY, problem, f"Start a new run from its model: --set {given}")
        before, now = (
            {**collect_run_values(version), "runtime": version.runtime}
            for version in (config, changed)
        )
        before = migrate_run_values(before, read_run_release(folder), now)
        if others := describe_differences(
            {**before, ROUNDS_KEY: rounds}, {**now, ROUNDS_KEY: rounds}
        ):
            raise ConfigError(
                "--resume",
                "a resumed run keeps its configuration:\n  " + "\n  ".join(others),
                "Leave these keys out, or start a new run.",
            )
        # Check before renaming the summary: otherwise a finished run that cannot be resumed would
        # be left looking unfinished, and so would one that is moved aside.
        notes = check_resumable(changed, folder, changed.tree.roles, accept_loss)
        if has_trained_checkpoint(folder):
            check_fit(folder)
            notes = []  # nothing has moved, and the resumed run says them again
        if summary.exists() and has_results(folder):
            notes.append(f"the former model is kept in {copy_finished_run(folder)}")
        renamed_summary = folder / RunFiles.EARLIER_SUMMARY.format(rounds=former_rounds)
        with suppress(FileNotFoundError):
            summary.rename(renamed_summary)
        try:
            _store_config(changed, file, read_run_release(folder))
        except OSError:
            with suppress(FileNotFoundError):
                renamed_summary.rename(summary)  # the number of rounds has not changed
            raise
    schedule = config.algorithm.schedule
    if rounds == former_rounds or schedule == "constant":
        return notes
    return [
        *notes,
        f"algorithm.schedule is {schedule}: the learning rate is that of {rounds} rounds from now "
        f"on, so the result differs from {rounds} rounds in one run",
    ]


def _explain_unextendable_run(config: Config, rounds: int) -> str:
    """Return why a run cannot be extended to `rounds` rounds; "" if it can."""
    if rounds <= config.algorithm.rounds:
        return f"the run has {config.algorithm.rounds} rounds already"
    if config.runtime == "memory":
        return "a run with runtime: memory has no checkpoints"
    return "" if config.app is None else "a Flower app decides itself how many rounds it has"


def refuse_existing_results(folder: Path, resume: bool) -> None:
    """Raise ConfigError if the folder has results of another run than the one to resume."""
    existing = [name for name in RESULT_FILES if (folder / name).exists()]
    if resume and any(name in RESUMABLE_FILES for name in existing):
        existing = [name for name in existing if name == RunFiles.SUMMARY]
    if not existing:
        return
    if _is_resumable(folder):
        raise ConfigError(
            "--out",
            f"{folder} holds an unfinished run, which {_describe_progress(folder)}",
            f"To continue it: {format_resume_command(folder)}\n"
            "To start another run, give another folder.",
        )
    raise ConfigError(
        "--out", f"{folder} holds an earlier run's {existing[0]}", "Give another folder."
    )


def is_failed_start(run_folder: Path) -> bool:
    """Return whether hierfl has written a folder's configuration, and no round has left a result.

    A new run may then take the folder.
    """
    if not is_generated_config(run_folder / RunFiles.CONFIG) or has_results(run_folder):
        return False
    later_files = (run_folder / name for name in RESULT_FILES if name not in FIRST_ROUND_FILES)
    logs_of_rounds = (run_folder / name for name in RESUMABLE_FILES)
    if any(path.exists() for path in later_files):
        return False
    if any(path.is_file() and path.stat().st_size for path in logs_of_rounds):
        return False
    states = run_folder / RunFiles.CHECKPOINTS
    return all(
        path.is_dir() or FIRST_ROUND_FILE_PATTERN.fullmatch(str(path.relative_to(states)))
        for path in states.rglob("*")
    )


def _clear_failed_start(config: Config, run_folder: Path, *, keep_same: bool) -> bool:
    """Remove the files of a run that has not ended its first round; return whether this was done.

    config.yaml stays for the caller to replace in one step, since other commands of an experiment
    may be about to read it.

    Args:
        config: the configuration of the new run.
        run_folder: the run folder.
        keep_same: whether to keep the files if the configuration is unchanged, to resume that run.
    """
    file = run_folder / RunFiles.CONFIG
    states = run_folder / RunFiles.CHECKPOINTS
    if not is_failed_start(run_folder):
        return False
    state_files = [path for path in states.rglob("*") if not path.is_dir()]
    # Checkpoints have the first model, whatever `start_from` says now.
    has_same_start = (
        any(path.suffix != ".lock" for path in state_files)
        or load_config(file).start_from == make_paths_absolute(config).start_from
    )
    if keep_same and has_same_start and not describe_config_changes(config, file):
        return False
    for path in (
        *state_files,
        *(run_folder / name for name in FIRST_ROUND_FILES if name != states.name),
    ):
        path.unlink(missing_ok=True)
    # In reverse order, each subfolder comes before its parent.
    for folder in sorted(states.rglob("*"), reverse=True):
        folder.rmdir()
    with suppress(FileNotFoundError):
        states.rmdir()
    return True


def is_generated_config(file: Path) -> bool:
    """Return whether `claim_run_folder` wrote this configuration file, rather than a user."""
    with suppress(OSError, ConfigError, UnicodeDecodeError):
        expected = load_config(file).to_yaml(read_run_release(file.parent))
        return expected == file.read_text(encoding="utf-8")
    return False


def _is_resumable(folder: Path) -> bool:
    """Return whether a folder has an unfinished run that `hierfl run --resume` continues."""
    if (folder / RunFiles.SUMMARY).exists() or not (folder / RunFiles.CHECKPOINTS).is_dir():
        return False
    with suppress(ConfigError):
        return load_config(folder / RunFiles.CONFIG).runtime == "process"
    return False


def format_resume_command(folder: Path) -> str:
    """Return the command that continues the unfinished run in a folder, as typed in a shell."""
    return RESUME_COMMAND.format(out=quote_shell_path(folder))


def _suggest_resuming_last_run(config: Config, new_folder: Path, *, one_node: bool) -> list[str]:
    """Return a hint for the user if the previous run of this federation can be resumed.

    Args:
        config: the configuration of the new run.
        new_folder: the folder of the new run.
        one_node: whether the command starts only the cloud; the same command can then resume a run.
    """
    pattern = re.compile(re.escape(config.name) + r"-\d{8}-\d{6}(-\d+)?")
    names = [place.name for place in new_folder.parent.iterdir() if pattern.fullmatch(place.name)]
    last = new_folder.with_name(
        max((name for name in names if name != new_folder.name), default=new_folder.name)
    )
    if (
        last == new_folder
        or not _is_resumable(last)
        or not read_metrics(last / RunFiles.METRICS)[0]  # no finished round to save
        or find_lock_holder(last / RunFiles.LOCK) is not None
        or describe_config_changes(restore_algorithm(config, last), last / RunFiles.CONFIG)
    ):
        return []
    same = f"give this command --out {quote_shell_path(last)}"
    what = same if one_node else format_resume_command(last)
    return [f"the last run {_describe_progress(last)}; to continue it: {what}"]


def _describe_progress(folder: Path) -> str:
    rounds, _ = read_metrics(folder / RunFiles.METRICS)
    return f"has ended after {format_count(len(rounds), 'round')}"


def create_unique_folder(folder: Path) -> Path:
    """Create and return a new folder, appending -2, -3, ... to the name if it is taken.

    Raises:
        OSError: if the folder cannot be created.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    # mkdir is atomic, so two runs that start in the same second get different folders.
    for number in count(1):
        name = folder.name if number == 1 else f"{folder.name}-{number}"
        with suppress(FileExistsError):
            folder.with_name(name).mkdir(mode=0o700)
            break
    return folder.with_name(name)


BAD_PATH_ERRORS = {errno.ENAMETOOLONG, errno.ELOOP, errno.EINVAL, errno.ENOENT}
"""The errno values that are caused by a bad path rather than by the state of the disk."""


@contextmanager
def report_write_errors(folder: Path) -> Iterator[None]:
    """Turn an OSError from writing into a results folder into an error message for the user.

    Raises:
        ConfigError: if the folder's path is invalid.
        RunFailed: if writing fails for another reason, such as a full disk.
    """
    try:
        yield
    except (FileExistsError, NotADirectoryError):
        raise ConfigError("--out", f"{folder} is, or is below, a file") from None
    except OSError as error:
        message = f"cannot write into {folder}: {error.strerror}"
        if error.errno in BAD_PATH_ERRORS:
            raise ConfigError("--out", message) from None
        remedy = choose_advice(
            "Free disk space, repair the folder, or give another one.",
            "Free disk space, or repair the folder, which is in `paths.state` of hosts.yaml.",
        )
        raise RunFailed(f"--out: {message}", remedy) from None


def _store_config(config: Config, file: Path, release: str = __version__) -> None:
    """Write the config.yaml of a run that `release` began; a resumed run needs its secrets."""
    text = make_paths_absolute(config).to_yaml(release)
    replace_file(file, text.encode(), mode=choose_file_mode(config))


def _write_config(config: Config, file: Path, source: Path | None, *, may_renew: bool) -> None:
    """Write the configuration; if the file exists, check that it is of the same run.

    Addresses, timeouts and other keys that can differ between nodes may have changed since. With
    `may_renew`, the file gets their new values if no round has ended with the former ones.
    """
    if not file.exists():
        _store_config(config, file)
        return
    protect_topology_file(config, file)  # an existing file may be readable by all users
    if source is not None and source.exists() and file.samefile(source):
        return
    if changed := describe_config_changes(config, file):
        raise ConfigError(
            "--out",
            f"{file} differs from the configuration of this run:\n  " + "\n  ".join(changed),
            "Give another folder; or, to resume the run in this folder, start the node with that "
            "file.",
        )
    if may_renew and is_failed_start(file.parent):
        # The checkpoints have the first model, whatever `start_from` says now.
        renewed = config.model_copy(update={"start_from": load_config(file).start_from})
        _store_config(renewed, file, read_run_release(file.parent))


def is_run_finished(config: Config, folder: Path) -> bool:
    """Return whether a folder has a finished run of this configuration."""
    file = folder / RunFiles.CONFIG
    return (
        (folder / RunFiles.SUMMARY).exists()
        and file.exists()
        and not describe_config_changes(config, file)
    )


def describe_config_changes(config: Config, file: Path) -> list[str]:
    """Return the differences from the configuration in `file`, in keys that a run must keep."""
    stored = collect_run_values(load_config(file))
    values = collect_run_values(config)
    stored = migrate_run_values(stored, read_run_release(file.parent), values)
    return describe_differences(stored, values)


STATE_LOCK_TIMEOUT_S = 10.0
"""Seconds to wait for a state lock: a node needs time to stop after its launcher was killed."""


def _make_address_suffix(address: str) -> str:
    """Return a file name suffix that identifies an address across machines; "" for no address."""
    if not address:
        return ""
    # A loopback address means another server on each machine that shares the folder.
    machine = socket.gethostname() if is_loopback(split_address(address)[0]) else ""
    return f".{zlib.crc32(f'{machine} {address}'.encode()):08x}"


@contextmanager
def lock_node_state(state: Path, name: str, parent_address: str = "") -> Iterator[None]:
    """Create a state folder, and lock the state of a node in it.

    Args:
        state: the folder.
        name: the node's name.
        parent_address: if given, lock only the state of runs with the parent at this address. This
            is safe because each run keeps its checkpoints in a separate folder.

    Raises:
        ConfigError: the folder cannot have files of this name.
        RunFailed: another process uses the node's state, or the folder cannot be written to.
    """
    with ExitStack() as stack:
        lock = NodeFiles(state, name + _make_address_suffix(parent_address)).lock
        try:
            make_private_folder(state)
            lock.touch(mode=0o600)
            # touch() also succeeds for a Windows device name such as NUL, and for a name that
            # differs from an existing file only in case. The listing reveals both.
            if lock.name not in os.listdir(state):
                raise ConfigError(
                    "--name",
                    f"{name} cannot be the name of a file in {state}",
                    "Windows reserves this name, or the folder has a node whose name differs "
                    "in upper and lower case alone: rename it in the topology.",
                )
            stack.enter_context(
                hold_lock(lock, f"the state of {name} in {state}", STATE_LOCK_TIMEOUT_S)
            )
        except OSError as error:
            raise RunFailed(f"cannot write into {state}: {error.strerror}") from None
        yield
