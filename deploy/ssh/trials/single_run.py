"""One run on the machines of a hosts.yaml: `hierfl run --hosts`, and `hierfl.run(hosts=...)`."""

from __future__ import annotations

import sys
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from hierfl.code_copy import freeze_user_code
from hierfl.config import Config
from hierfl.config.kept_settings import restore_algorithm
from hierfl.deploy.ssh.trials.runner import HostRunner
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.planning.privacy import check_new_run_budget
from hierfl.runs.folder import is_run_finished, refuse_existing_results
from hierfl.runs.host_record import (
    check_unchanged,
    describe_losses,
    find_pending_attempt,
    read_host_record,
)


def choose_run_folder(config: Config) -> Path:
    """Return the last runs/NAME-TIME with an unfinished run of `config` on hosts, or a new one."""
    runs = Path("runs")
    for folder in sorted(runs.glob(f"{config.name}-{'[0-9]' * 8}-{'[0-9]' * 6}"), reverse=True):
        with suppress(ConfigError):
            if find_pending_attempt(folder):
                check_unchanged(restore_algorithm(config, folder), folder)
                return folder
    return runs / f"{config.name}-{datetime.now():%Y%m%d-%H%M%S}"


@freeze_user_code()
def run_once(
    config: Config,
    hosts: Path,
    folder: Path,
    topology: Path | None = None,
    password: str = "",
    progress: bool = True,
) -> None:
    """Run a federation on the hosts, or continue it there, unless it has finished in `folder`.

    `HostRunner` describes the arguments; `hosts` is its `file`, and `folder` is its `out`.

    Raises:
        HierflError: if the run fails, or `folder` has another run.
    """
    config = restore_algorithm(config, folder)
    with HostRunner(
        hosts, folder, topology, password, is_experiment=False, progress=progress
    ) as runner:
        runner.plan({folder: config})
        if is_run_finished(config, folder):
            print(f"warning: the run in {folder} has finished already", file=sys.stderr)
            return
        if read_host_record(folder) is None or (folder / RunFiles.SUMMARY).exists():
            refuse_existing_results(folder, resume=False)
        check_new_run_budget(config, folder)
        runner.run(config, folder)
    if losses := describe_losses(folder):
        print(f"warning: the run is incomplete: {losses}", file=sys.stderr)
