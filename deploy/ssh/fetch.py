"""`hierfl deploy fetch`: copies the hub's runs to this machine, or else the nodes' models."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from hierfl.config.paths import COMMON_MODEL_FOLDER
from hierfl.deploy.ssh.deployment import Deployment, check_hosts_succeeded, print_host_error
from hierfl.deploy.ssh.fetched_folder import (
    FetchedFolder,
    FileWriters,
    check_fetch_target,
    open_fetched_folder,
)
from hierfl.deploy.ssh.remote_results import RemoteFolder, download_files, list_remote_results
from hierfl.deploy.ssh.ssh import HostUnreachable, RemoteShell
from hierfl.errors import HierflError, RunFailed
from hierfl.file_names import RunFiles
from hierfl.process.replace_file import replace_folder
from hierfl.quoting import escape_unprintable, format_shell_command, quote_shell_path
from hierfl.runs.adapted_folder import find_common_model
from hierfl.runs.descent import TracedModel
from hierfl.runs.earlier_results import link_or_copy
from hierfl.runs.kept_models import trace_model_folder
from hierfl.runs.repeated import find_last_model, list_runs
from hierfl.units import format_bytes, format_count


def fetch_results(deployment: Deployment, out: Path) -> None:
    """Copy what is new of a deployed federation's results into a folder, and say how to use them.

    The hub's runs become out/1, out/2 and so on. The models that nodes have kept aside go to
    out/nodes. If the hub is unreachable or has no finished run, so do the models that they use.

    Raises:
        ConfigError: if `out` has other files.
        RunFailed: if nothing can be fetched, or a host has answered but then failed.
    """
    config = deployment.config
    check_fetch_target(out, config)
    answers = deployment.query_hosts(lambda remote, host: list_remote_results(remote, host, config))
    listings = {remote: found for remote, found in answers.items() if isinstance(found, list)}
    for remote, answer in answers.items():
        if isinstance(answer, HierflError):
            print_host_error(remote, answer)
    hub_folders = listings.get(deployment.hub, []) if deployment.hub else []
    runs = [folder for folder in hub_folders if folder.kind == "run" and _has_results(folder)]
    has_hub_model = any(RunFiles.SUMMARY in run.stamps for run in runs)
    models = {remote: _select_models(found, has_hub_model) for remote, found in listings.items()}
    if not runs and not any(models.values()):
        check_hosts_succeeded(answers)
        train = deployment.format_command("train")
        raise RunFailed("no machine has a result yet", f"Start a run, or follow it: {train}")
    with open_fetched_folder(out, config) as fetched:
        writers: dict[RemoteShell, FileWriters] = {remote: {} for remote in listings}
        if deployment.hub in writers:
            writers[deployment.hub] |= _plan_runs(fetched, runs, hub_folders)
        copies = []
        for remote, folders in models.items():
            for model in folders:
                copies.append(fetched.place_model(model))
                writers[remote] |= fetched.plan_copy(model, copies[-1])
        downloads = deployment.query_hosts(
            lambda remote, _: download_files(remote, writers[remote], out),
            [remote for remote in writers if writers[remote]],
        )
        copies = [copy for copy in copies if (copy / RunFiles.DESCRIPTION).exists()]
        rescued = _offer_node_model(out, [] if has_hub_model else copies)
    for remote, result in downloads.items():
        if isinstance(result, HierflError):
            print_host_error(remote, result)
    check_hosts_succeeded(downloads)
    for line in _describe_outcome(deployment, fetched, copies, rescued):
        print(escape_unprintable(line))
    # A machine that is switched off is no failure: fetching is also the rescue when one is gone.
    check_hosts_succeeded(
        {
            remote: None if isinstance(answer, HostUnreachable) else answer
            for remote, answer in answers.items()
        }
    )


def _has_results(run: RemoteFolder) -> bool:
    results = (RunFiles.SUMMARY, RunFiles.LATEST_WEIGHTS, RunFiles.BEST_WEIGHTS)
    return RunFiles.CONFIG in run.stamps and any(name in run.stamps for name in results)


def _select_models(folders: Sequence[RemoteFolder], has_hub_model: bool) -> list[RemoteFolder]:
    """Return the models that nodes have kept aside and, if the hub has none, those in use."""
    return [
        folder
        for folder in folders
        if folder.kind == "model"
        and folder.stamps.keys() >= {RunFiles.WEIGHTS, RunFiles.DESCRIPTION}
        and not (has_hub_model and folder.path.suffix == ".model")
    ]


def _plan_runs(
    fetched: FetchedFolder, runs: Sequence[RemoteFolder], hub_folders: Sequence[RemoteFolder]
) -> FileWriters:
    """Place the hub's runs, and return the writers of their new files."""
    writers: FileWriters = {}
    for run in runs:
        folder = fetched.place_run(run)
        own_writers = fetched.plan_copy(run, folder)
        if own_writers and run.path.name.isdecimal() and folder.name != run.path.name:
            print(f"The hub's run {run.path.name} is {folder}, after the runs that are there.")
        # A ServerApp's files are those of the hub's last run.
        if run is [found for found in hub_folders if found.kind == "run"][-1]:
            for app in (found for found in hub_folders if found.kind == "app"):
                writers |= fetched.plan_copy(app, folder, f"{RunFiles.APP_FILES}/")
        writers |= own_writers
    return writers


def _offer_node_model(out: Path, copies: Sequence[Path]) -> Path | None:
    """Let `out` stand for the nodes' most advanced model, unless its last run continues that model.

    Returns:
        The copy of that model, of which out/common.model is a second one; None if there is none.
    """
    models = {copy: trace_model_folder(copy) for copy in copies}
    weights = find_last_model(out)
    last = TracedModel.from_weights(weights) if weights else TracedModel()
    known_ids = {last.id, *last.history.ancestors} - {""}
    newer = {copy: model for copy, model in models.items() if model.id not in known_ids}
    common = out / COMMON_MODEL_FOLDER
    if not newer:
        shutil.rmtree(common, ignore_errors=True)
        return None
    chosen = _choose_most_advanced(newer)
    new = out / f"{COMMON_MODEL_FOLDER}.new"
    shutil.rmtree(new, ignore_errors=True)
    shutil.copytree(find_common_model(chosen), new, copy_function=link_or_copy)
    replace_folder(common, new)
    return chosen


def _choose_most_advanced(models: Mapping[Path, TracedModel]) -> Path:
    """Return the model that has learnt from the most runs; of equal ones, the latest."""
    return max(
        models,
        key=lambda copy: (
            models[copy].history.runs,
            (copy / RunFiles.DESCRIPTION).stat().st_mtime,
        ),
    )


def _describe_outcome(
    deployment: Deployment, fetched: FetchedFolder, copies: Sequence[Path], rescued: Path | None
) -> Iterator[str]:
    out = fetched.path
    sizes = fetched.copied_bytes
    news = "Nothing is new"
    if sizes:
        news = f"Copied {format_count(len(sizes), 'new file')}, {format_bytes(sum(sizes))}"
    runs = list_runs(out)
    yield f"{news}. {out} has {format_count(len(runs), 'run')}."
    for copy in copies:
        yield f"{copy} is a node's {trace_model_folder(copy).describe()}."
    weights = find_last_model(out)
    if rescued or weights:
        in_use = rescued or (weights and weights.parent)
        yield f"{out} stands for the model in {in_use}."
        yield f"Apply it to new data: hierfl predict {quote_shell_path(out)} FILE"
        start = format_shell_command("--set", f"start_from={out}")
        yield f"Let a new hub go on from it: {deployment.format_command('', '--apply')} {start}"
    if runs:
        yield f"See charts and details: hierfl report {quote_shell_path(out)}"
