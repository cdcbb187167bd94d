"""The function with which `hierfl deploy status` asked the cloud's host for absent nodes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.survey import survey_host


def fetch_absent_nodes(
    remote: RemoteShell, runs: str, report: Callable[[str], None] = print
) -> dict[str, str]:
    """Return node -> description for the nodes that are absent from the latest run in `runs`."""
    host = InventoryHost(name=remote.name, nodes=())
    with TemporaryDirectory() as folder:
        hub_runs = survey_host(remote, host, (), runs, Path(folder, "runs")).runs
        return hub_runs.describe_absent_nodes() if hub_runs else {}
