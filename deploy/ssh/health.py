"""Decides from the hosts' answers whether a deployed federation is well, and what it needs."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any

from hierfl.config import CLOUD
from hierfl.deploy.ssh.deployment import Deployment
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.survey import HostSurvey, HubRuns, RunFailure
from hierfl.deploy.ssh.unit_state import KILLED_FOR_MEMORY, UnitState
from hierfl.deploy.ssh.units import list_host_units
from hierfl.errors import HierflError
from hierfl.file_names import RunFiles
from hierfl.quoting import format_shell_command
from hierfl.runs.descent import describe_model, is_lost
from hierfl.runs.repeated import (
    find_last_model,
    find_run_model,
    format_run_history,
    read_kept_evaluation,
    read_summary_or_empty,
)
from hierfl.runs.result_warnings import list_result_warnings
from hierfl.runs.status import MAX_PAUSE_UPDATE_INTERVAL_S, STATUS_STALE_AFTER_S
from hierfl.units import format_time, join_names

RECONNECT_GRACE_S = 60.0
"""Seconds for which a missing node is no problem: before and after each run, nodes connect anew."""

_RUN_SILENCE_S = 6 * STATUS_STALE_AFTER_S
"""After so many seconds without a new status, a run's cloud counts as stuck; a Pi starts slowly."""


@dataclass(frozen=True)
class NodeHealth:
    """A node, or a group of devices in one process.

    Attributes:
        name: its name in the hosts file.
        host: its host; None if no host runs it, as for a board.
        unit: the name of its systemd unit; None without a host.
        state: the state of that unit; None if there is no unit, or its host has not answered.
        absences: since when and why the cloud misses the node, or each device of the group.
    """

    name: str
    host: str | None
    unit: str | None
    state: UnitState | None
    absences: dict[str, str]


@dataclass
class FederationHealth:
    """What `hierfl deploy status` shows. A field is empty if the hub has not told it.

    Attributes:
        name: the federation's name.
        problems: what needs the owner, each with its remedy on further lines.
        run: the last run's status.json, with its `number` and its `state`.
        model: the model in use: its `run`, `round`, `metrics`, `model_sha256` and `adaptation`.
        last_failure: the last failed attempt at a run.
        next_run: which run comes next, and when.
        history: a line for each of the last finished runs.
        warnings: the warnings about the last run's result.
        kept_models: the `host`, `folder` and `model` of each model that the hub has lost.
        nodes: the nodes of the hosts file, and other nodes that the cloud misses.
    """

    name: str
    problems: list[str] = field(default_factory=list)
    run: dict[str, Any] | None = None
    model: dict[str, Any] | None = None
    last_failure: RunFailure | None = None
    next_run: str | None = None
    history: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    kept_models: list[dict[str, str]] = field(default_factory=list)
    nodes: list[NodeHealth] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """Return the fields as plain data, with `is_well`."""
        return {"is_well": not self.problems, **asdict(self)}


def judge_federation(
    deployment: Deployment, answers: Mapping[RemoteShell, HostSurvey | HierflError]
) -> FederationHealth:
    """Return the health of a federation, given each host's survey or error."""
    surveys = {remote: found for remote, found in answers.items() if isinstance(found, HostSurvey)}
    hub = surveys.get(deployment.hub) if deployment.hub else None
    runs = hub.runs if hub else None
    health = FederationHealth(deployment.config.name)
    absences = runs.describe_absent_nodes() if runs else {}
    if runs and runs.finished and deployment.config.repeat is None:
        absences = {}  # devices exit after a single run
    health.nodes = [*_list_nodes(deployment, surveys, absences)]
    if silent := [remote.name for remote in answers if remote not in surveys]:
        health.problems.append(f"{join_names(silent)} cannot be asked; see the errors below.")
    health.problems += _describe_unit_problems(deployment, health.nodes)
    if hub and runs:
        _add_runs(health, deployment, runs, hub.now)
        overdue = runs.describe_absent_nodes(hub.now - RECONNECT_GRACE_S)
        health.problems += _describe_absences(deployment, health.nodes, overdue)
    health.kept_models = [*_list_kept_models(surveys, runs)]
    health.problems += _describe_kept_models(deployment, health.kept_models)
    return health


def _list_nodes(
    deployment: Deployment, surveys: Mapping[RemoteShell, HostSurvey], absences: Mapping[str, str]
) -> Iterator[NodeHealth]:
    unplaced = dict(absences)
    for remote, host in deployment.hosts.items():
        for unit in list_host_units(deployment.config, host):
            state = surveys[remote].units[unit] if remote in surveys else None
            own = {name: unplaced.pop(name) for name in unit.identities if name in unplaced}
            yield NodeHealth(unit.node, host.name, unit.name, state, own)
    for name, absence in unplaced.items():
        yield NodeHealth(name, None, None, None, {name: absence})


def _describe_unit_problems(deployment: Deployment, nodes: list[NodeHealth]) -> Iterator[str]:
    """Yield a problem for each group of nodes that have the same fault."""
    names_by_fault = defaultdict[str, list[str]](list)
    for node in nodes:
        if node.state and (fault := _describe_unit_fault(deployment, node.state)):
            names_by_fault[fault].append(node.name)
    for fault, names in names_by_fault.items():
        yield f"{join_names(names)}: {fault}"


def _describe_unit_fault(deployment: Deployment, state: UnitState) -> str:
    """Return what is wrong with a unit, and the remedy; "" if nothing is wrong."""
    install = deployment.format_command("", "--apply")
    if state.condition == "not installed":
        return f"not installed.\nInstall: {install}"
    if state.condition == "stopped" or (state.condition == "done" and deployment.config.repeat):
        return f"stopped.\nStart: {deployment.format_command('start')}"
    if state.condition not in ("restarting", "failed"):
        return ""
    fault = "failed" if state.condition == "failed" else "failing again and again"
    remedy = f"See the log: {deployment.format_command('logs')}"
    if state.cause == KILLED_FOR_MEMORY:
        remedy = f"Raise `memory` in the hosts file, or reduce the model or batch; then: {install}"
    return f"{fault}: {state.cause or 'the cause is unknown'}\n{remedy}"


def _describe_absences(
    deployment: Deployment, nodes: list[NodeHealth], overdue: Container[str]
) -> Iterator[str]:
    """Yield a problem for the overdue nodes whose absence no other problem explains."""
    names = [
        name
        for node in nodes
        if node.host is None or (node.state and node.state.condition == "running")
        for name in node.absences
        if name in overdue
    ]
    if names:
        yield f"The cloud misses {join_names(names)}.\nSee why: {deployment.format_command('logs')}"


def _add_runs(health: FederationHealth, deployment: Deployment, runs: HubRuns, now: float) -> None:
    """Add what the cloud's run folders say; `now` is the time by the hub's clock."""
    cloud = next(node.state for node in health.nodes if node.name == CLOUD)
    is_cloud_up = cloud is not None and cloud.condition == "running"
    status = runs.read_status()
    pause = runs.read_pause() if is_cloud_up else None
    failure = runs.find_last_failure()
    health.last_failure = failure
    health.model = _describe_model_in_use(runs)
    health.history = format_run_history(runs.outline)
    if runs.folders:
        last = runs.folders[-1]
        health.run = {**(status or {}), "number": runs.get_number(last), "state": _get_state(runs)}
        health.warnings = list_result_warnings(last, read_summary_or_empty(last) or None)
    if pause and pause.get("awaited"):
        health.next_run = pause["awaited"][0]
    elif is_cloud_up and (repeat := deployment.config.repeat):
        schedule = repeat.model_dump(mode="json", exclude_none=True, exclude={"keep"})
        health.next_run = f"follows by `repeat: {json.dumps(schedule)}`"
    # The problem of a failed unit has the cause already, from the journal.
    if failure and not failure.is_overcome and not (cloud and cloud.cause):
        run = "The run" if failure.run is None else f"Run {failure.run}"
        retry = f"When that is corrected, try again: {deployment.format_command('train')}"
        health.problems.append(f"{run} has failed: {failure.cause}\n{retry}")
    written = None
    if pause and now - pause["written"] > MAX_PAUSE_UPDATE_INTERVAL_S + STATUS_STALE_AFTER_S:
        written = pause["written"]
    elif status and runs.unfinished in runs.locked and now - status["written"] > _RUN_SILENCE_S:
        written = status["written"]
    if written is not None:
        logs = deployment.format_command("logs")
        health.problems.append(
            f"The cloud has not responded since {format_time(written)}.\nSee its log: {logs}"
        )


def _get_state(runs: HubRuns) -> str:
    """Return the state of the last run."""
    run = runs.unfinished
    if run is None:
        return "finished"
    if (run / RunFiles.FAILURE).exists():
        return "failed"
    return "running" if run in runs.locked else "stopped"


def read_hub_model(runs: HubRuns) -> dict[str, Any]:
    """Return the description of the hub's model in use; {} if the hub has no such model."""
    weights = find_last_model(runs.outline)
    if weights is None and runs.finished == [runs.outline]:
        weights = find_run_model(runs.outline)
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(weights.with_suffix(".json").read_bytes())) if weights else {}
    return {}


def _describe_model_in_use(runs: HubRuns) -> dict[str, Any] | None:
    weights = find_last_model(runs.outline)
    run = weights.parent if weights else runs.outline
    if not (summary := read_summary_or_empty(run)):
        return None
    round_, metrics = read_kept_evaluation(run)
    return {
        "run": runs.get_number(run),
        "round": round_,
        "metrics": metrics,
        "model_sha256": read_hub_model(runs).get("model_sha256"),
        "adaptation": summary.get("adaptation"),
    }


def _list_kept_models(
    surveys: Mapping[RemoteShell, HostSurvey], runs: HubRuns | None
) -> Iterator[dict[str, str]]:
    """Yield the nodes' models that the hub's model does not descend from."""
    hub_model = read_hub_model(runs) if runs else {}
    # Nodes store a run's model before the hub has finished that run.
    is_hub_settled = runs is not None and not runs.locked and not (hub_model and runs.unfinished)
    for remote, survey in surveys.items():
        for folder, description in survey.models.items():
            is_candidate = is_hub_settled or not folder.endswith(".model")
            if is_candidate and is_lost(description, hub_model):
                yield {"host": remote.name, "folder": folder, "model": describe_model(description)}


def _describe_kept_models(deployment: Deployment, kept: list[dict[str, str]]) -> Iterator[str]:
    copies_by_model = defaultdict[str, list[dict[str, str]]](list)
    for copy in kept:
        copies_by_model[copy["model"]].append(copy)
    for model, copies in copies_by_model.items():
        hosts = join_names([*dict.fromkeys(copy["host"] for copy in copies)])
        folder = copies[0]["folder"]
        start = format_shell_command("--set", f"start_from=results/nodes/{folder}")
        yield (
            f"The hub does not go on from {model}, which is on {hosts} as {folder}.\n"
            f"Go on from it: {deployment.format_fetch_command()}\n"
            f"and then: {deployment.format_command('', '--apply')} {start}\n"
            f"Or give it up: {deployment.format_command('train', '--accept-loss')}"
        )
