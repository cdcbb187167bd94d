"""Starts and stops the systemd units on one host, and shows their status."""

from __future__ import annotations

from typing import Literal

from hierfl.deploy.ssh.apply import LineReporter
from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.machine_owner import read_machine_owner
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.survey import survey_host


def start_or_stop_units(
    verb: Literal["start", "stop"],
    remote: RemoteShell,
    desired: DesiredHostState,
    report: LineReporter,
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
