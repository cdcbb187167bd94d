"""`hierfl deploy logs`: shows the journal of deployed nodes, and follows it."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from hierfl.deploy.ssh.deployment import Deployment
from hierfl.deploy.ssh.federation_identity import FederationIdentity
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.machine_owner import read_machine_owner
from hierfl.deploy.ssh.scripts import build_script_call
from hierfl.deploy.ssh.ssh import LineSplitter, RemoteShell
from hierfl.deploy.ssh.units import SystemdUnit, list_host_units
from hierfl.errors import ConfigError, RunFailed
from hierfl.units import join_names

LOG_TAIL_LINES = 20
"""The lines of each node's log that are shown by default."""


def show_logs(
    deployment: Deployment, node: str = "", lines: int = LOG_TAIL_LINES, follows: bool = False
) -> None:
    """Print the last lines of the nodes' logs, each after the names of its host and its node.

    Args:
        deployment: the federation.
        node: a node, or a group of devices; "": all nodes. A device in a group has the group's log.
        lines: the number of lines of each log.
        follows: whether new lines are printed too, until Ctrl-C.

    Raises:
        ConfigError: if no host runs such a node.
        RunFailed: at the end, if some hosts have failed.
    """
    units_by_host = {
        remote: list_host_units(deployment.config, host)
        for remote, host in deployment.hosts.items()
    }
    selected = {
        remote: [unit for unit in units if node in ("", unit.node, *unit.identities)]
        for remote, units in units_by_host.items()
    }
    if node and not any(selected.values()):
        names = [unit.node for units in units_by_host.values() for unit in units]
        raise ConfigError("", f"no host runs a node {node}", f"The nodes are {join_names(names)}.")

    def show(remote: RemoteShell, host: InventoryHost, report: Callable[[str], None]) -> None:
        units = selected[remote]
        report_host_logs(remote, host, deployment.identity, units, report, lines, follows)

    deployment.run_on_hosts(show, len(selected))  # a host that is followed never makes room


def report_host_logs(
    remote: RemoteShell,
    host: InventoryHost,
    identity: FederationIdentity,
    units: Sequence[SystemdUnit],
    report: Callable[[str], None],
    lines: int = LOG_TAIL_LINES,
    follows: bool = False,
) -> None:
    """Report the lines of some units on one host; see `show_logs`.

    Raises:
        RunFailed: if the host cannot be reached, or its journal is another federation's.
    """
    if not units:
        return
    owner = read_machine_owner(remote, host)
    owner.check_federation(identity, host)
    if not owner.is_last_user(identity):
        raise RunFailed("another federation has used this machine last, and has written its logs")
    node_by_service = {unit.service: unit.node for unit in units}

    def report_line(line: str) -> None:
        service, _, text = line.partition(" ")
        if service in node_by_service:
            report(f"{node_by_service[service]}: {text}")

    follow_flag = "yes" if follows else ""  # the script takes an empty argument for "no"
    script = build_script_call("print_logs.sh", lines, follow_flag, *node_by_service)
    remote.run_as_root(script, sink=LineSplitter(report_line).write)
