"""Lets the nodes of a deployment begin a run: by a request to the cloud, or by starting over."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from hierfl.deploy.ssh.deployment import Deployment, print_host_error
from hierfl.deploy.ssh.host_facts import HostFacts
from hierfl.deploy.ssh.hub import Hub
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.machine_owner import read_machine_owner
from hierfl.deploy.ssh.run_change import build_keeping_script
from hierfl.deploy.ssh.scripts import build_script_call
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.survey import HubRuns
from hierfl.deploy.ssh.unit_state import UnitState
from hierfl.deploy.ssh.units import list_host_units
from hierfl.errors import ConfigError, HierflError, RunFailed
from hierfl.file_names import RunFiles
from hierfl.runs.run_request import RunRequest, find_last_finished_number


def request_run(hub: Hub, cloud: UnitState, runs: HubRuns, accept_loss: bool, fresh: bool) -> None:
    """Leave a request on the hub, and restart the nodes that would not see it.

    Args:
        hub: the cloud's host.
        cloud: the state of the cloud's unit.
        runs: the cloud's runs.
        accept_loss: see `RunRequest`.
        fresh: whether an unfinished run is set aside.

    Raises:
        HierflError: if the cloud cannot begin a run, or its host cannot be reached.
    """
    deployment = hub.deployment
    last = runs.unfinished
    starts_over = must_start_over(runs, fresh)
    if not (starts_over and fresh) or cloud.condition == "not installed":
        check_cloud_is_up(deployment, cloud)
    pause = runs.read_pause() if cloud.condition == "running" else None
    if starts_over and deployment.config.app is not None and not fresh:
        raise ConfigError(
            "app",
            "the Flower app's run is finished, and its ServerApp could overwrite its own files",
            "Keep a copy of these files with the run, and start over: "
            + deployment.format_command("train", "--fresh"),
        )
    request = RunRequest(find_last_finished_number(runs.outline), accept_loss).to_json().encode()
    if starts_over:
        _start_over(hub, runs, request)
        return
    script = _build_request_script(hub, runs)
    # After a failure the cloud sleeps or has ended, and a running one has read its request already.
    is_deaf = last is not None and (last in runs.locked or (last / RunFiles.FAILURE).exists())
    if cloud.condition == "failed" or (is_deaf and not pause):
        script += f"\nsystemctl restart {hub.unit.service}"
    hub.call(lambda remote, _: remote.run_as_root(script, request))


def must_start_over(runs: HubRuns, fresh: bool) -> bool:
    """Return whether a requested run needs the last one set aside, and all nodes restarted."""
    return runs.is_over or (fresh and runs.unfinished is not None)


def check_cloud_is_up(deployment: Deployment, cloud: UnitState) -> None:
    """Raise RunFailed if the cloud's unit is stopped, or not installed."""
    if cloud.condition == "not installed":
        install = deployment.format_command("train", "--apply")
        raise RunFailed("the cloud is not installed", f"Install it, and train: {install}")
    if cloud.condition in ("stopped", "done"):
        start = deployment.format_command("start")
        raise RunFailed("the cloud is stopped", f"Start the nodes: {start}")


def start_exited_nodes(deployment: Deployment, facts: Mapping[RemoteShell, HostFacts]) -> None:
    """Start the nodes that have exited after an earlier run, or whose error may be corrected."""

    def start(remote: RemoteShell, host: InventoryHost) -> None:
        units = [unit for unit in list_host_units(deployment.config, host) if unit.role != "cloud"]
        exited = [unit.service for unit in units if unit.name in facts[remote].exited_units]
        if exited:
            remote.run_as_root(f"systemctl start {' '.join(exited)}")

    _report_errors(deployment.query_hosts(start, facts))


def _start_over(hub: Hub, runs: HubRuns, request: bytes) -> None:
    """Stop all nodes, set the last run aside, and start them again.

    No node starts before all have stopped, since a parent would tell it that the run is over.
    """
    deployment = hub.deployment
    number = runs.get_number(runs.folders[-1])
    script = [build_keeping_script(hub.host, runs.path)] if deployment.config.app else []
    script.append(build_script_call("set_run_aside.sh", hub.host.user, runs.path, number or ""))
    script.append(_build_request_script(hub, runs))
    start = deployment.format_command("start")
    try:
        stopped = deployment.query_hosts(lambda remote, _: _run_verb(deployment, remote, "stop"))
        earlier = hub.call(lambda remote, _: remote.run_as_root("\n".join(script), request))
        print(f"The last run stays in {earlier.strip()} on {hub.host.name}.", flush=True)
        reached = [remote for remote in stopped if stopped[remote] is None]
        started = deployment.query_hosts(
            lambda remote, _: _run_verb(deployment, remote, "start"), reached
        )
    except BaseException:
        print(f"Some nodes may be stopped. Start them: {start}", file=sys.stderr)
        raise
    if _report_errors(stopped | started):
        print(f"When these machines are back, start their nodes: {start}", file=sys.stderr)


def _run_verb(deployment: Deployment, remote: RemoteShell, verb: str) -> None:
    """Stop or start a host's nodes; a started node is started at each boot too."""
    host = deployment.hosts[remote]
    services = " ".join(unit.service for unit in list_host_units(deployment.config, host))
    if not services:
        return
    if verb == "stop":  # the host may not have answered before
        read_machine_owner(remote, host).check_federation(deployment.identity, host)
    enable = f"systemctl enable --quiet {services}\n" if verb == "start" else ""
    remote.run_as_root(f"{enable}systemctl {verb} {services}")


def _build_request_script(hub: Hub, runs: HubRuns) -> str:
    return build_script_call("request_run.sh", hub.host.user, f"{runs.path}/{RunFiles.RUN_REQUEST}")


def _report_errors(results: Mapping[RemoteShell, object]) -> bool:
    """Name the hosts that have failed, about which the run decides; return whether any has."""
    errors = {remote: error for remote, error in results.items() if isinstance(error, HierflError)}
    for remote, error in errors.items():
        print_host_error(remote, error)
    return bool(errors)
