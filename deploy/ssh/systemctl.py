"""Starts and stops the systemd units on one host, and shows their status and logs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from hierfl.deploy.ssh.apply import LineReporter
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.logs import report_host_logs
from hierfl.deploy.ssh.machine_owner import read_machine_owner
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.survey import survey_host

HostAction = Callable[[RemoteShell, DesiredHostState, LineReporter], None]


def _start_or_stop_units(
    verb: str, remote: RemoteShell, desired: DesiredHostState, report: LineReporter
) -> None:
    """Start the units that are not running, or stop all; a boot keeps them that way."""
    if desired.units:
        read_machine_owner(remote, desired.host).check_federation(desired.identity, desired.host)
        services = " ".join(unit.service for unit in desired.units)
        at_boot = "enable" if verb == "start" else "disable"
        remote.run_as_root(f"systemctl {at_boot} --quiet {services}\nsystemctl {verb} {services}")
    report_unit_status(remote, desired, report)


def report_unit_status(
    remote: RemoteShell, desired: DesiredHostState, report: LineReporter
) -> None:
    """Report the state of each unit on a host."""
    states = survey_host(remote, desired.host, desired.units).units
    width = max((len(unit.name) for unit in desired.units), default=0)
    for unit, state in states.items():
        report(f"{unit.name:{width}}  {state.describe()}")


def report_unit_logs(remote: RemoteShell, desired: DesiredHostState, report: LineReporter) -> None:
    """Show the last lines of each unit's log."""
    report_host_logs(remote, desired.host, desired.identity, desired.units, report)


ACTION_BY_VERB: dict[str, HostAction] = {
    "start": partial(_start_or_stop_units, "start"),
    "stop": partial(_start_or_stop_units, "stop"),
    "logs": report_unit_logs,
}
