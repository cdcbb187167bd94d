"""Asks one host for the results of a federation, as the host's record assigns them."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from posixpath import basename

from hierfl.config import CLOUD
from hierfl.deploy.ssh.deployment import Deployment
from hierfl.deploy.ssh.machine_contents import MachineContents
from hierfl.deploy.ssh.machine_owner import read_machine_owner
from hierfl.deploy.ssh.remote_results import list_remote_results
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.survey import survey_host
from hierfl.deploy.ssh.units import list_state_writers
from hierfl.errors import RunFailed

_MODEL_NAME_PATTERN = re.compile(r"\w[\w.-]*\.(model|kept-[\w-]+)", re.ASCII)
"""Matches the names of model folders; none of them leads out of a folder on any system."""


class HostResults:
    """A federation's results on a host; the constructor asks the host.

    Args:
        deployment: the federation.
        remote: the host's shell.
        outline: a local folder for the outline of the hub's runs.

    Attributes:
        survey: the host's survey, with this federation's models and runs alone.
        folders: the runs, the nodes' models and the ServerApp's folder. The run in use comes last
            among the runs.
        other_runs: what else the hub has in its folder of runs.

    Raises:
        RunFailed: if the host cannot be reached, or has only another federation.
    """

    def __init__(self, deployment: Deployment, remote: RemoteShell, outline: Path) -> None:
        config = deployment.config
        host = deployment.hosts[remote]
        paths = host.paths
        owner = read_machine_owner(remote, host)
        writers = list_state_writers(config, host)
        contents = MachineContents(
            remote, writers, deployment.identity, host, owner, only_reads=True
        )
        listing, own = contents.listing, contents.own
        try:
            owner.check_federation(deployment.identity, host)
        except RunFailed:
            if host.nodes and not listing.list_results(own):
                raise
        runs = listing.list_runs(own) if remote is deployment.hub else []
        in_use = own.runs[-1] if own.runs and remote is deployment.hub else ""
        models = {
            basename(path): path
            for path in listing.list_node_files(own.nodes)
            if _MODEL_NAME_PATTERN.fullmatch(basename(path))
        }
        work = f"{paths.work}/{CLOUD}"
        app_name = config.app.path.resolve().name if config.app else ""
        has_app_files = app_name and in_use in runs and (work in own.work or contents.is_last)
        # A run's folder changes when its config.yaml or its summary is written.
        runs.sort(key=lambda folder: (folder == in_use, listing.paths[folder].changed_at))
        self.folders = list_remote_results(
            remote, runs, [*models.values()], work if has_app_files else "", app_name
        )
        survey = survey_host(remote, host, (), in_use, outline, follows_unit=False)
        own_models = {name: survey.models[name] for name in survey.models if name in models}
        self.survey = replace(survey, models=own_models)
        present = listing.list_children(paths.runs) if remote is deployment.hub else []
        self.other_runs = [folder for folder in present if folder not in runs]
