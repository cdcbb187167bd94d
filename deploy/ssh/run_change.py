"""Chooses the hub's run folder for `--apply`, and says what becomes of the run that was in use.

Without `repeat`, a run is its settings and its code, and its folder is named after both.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress

from hierfl.config import CLOUD
from hierfl.deploy.ssh.desired_state import INITIAL_MODEL_FILE, DesiredHostState
from hierfl.deploy.ssh.host_facts import HostFacts
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.machine_contents import MachineContents
from hierfl.deploy.ssh.scripts import build_script_call, decode_lines
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.file_names import RunFiles
from hierfl.runs.code_record import CodeRecord, format_file_names


def keep_earlier_run_folder(
    remote: RemoteShell, desired: DesiredHostState, current: HostFacts, contents: MachineContents
) -> None:
    """Go on with a run of a release up to 0.11.0, if it has the desired settings and code.

    These releases have named a run's folder after its settings alone.

    Raises:
        RunFailed: if the host cannot be reached.
    """
    folder = desired.settings_run_folder
    runs = contents.listing.list_runs(contents.own)
    if folder not in runs or desired.run_folder in runs:
        return
    is_in_use = current.runs_folder == folder and not list_changed_code(desired, current)
    has_same_code = is_in_use  # a run without code.json has the code that is installed
    script = build_script_call("read_files.sh", f"{folder}/{RunFiles.CODE}")
    with suppress(ValueError, LookupError, TypeError):
        stored = dict(json.loads(decode_lines(remote.read_output(script))[0])["files"])
        if desired.app_name:
            stored = {f"{desired.app_name}/{path}": stored[path] for path in stored}
        has_same_start = is_in_use or INITIAL_MODEL_FILE not in desired.run_code.files
        has_same_code = has_same_start and not desired.run_code.list_changed_files(
            CodeRecord(stored)
        )
    if has_same_code:
        desired.use_run_folder(folder)


def list_changed_code(desired: DesiredHostState, current: HostFacts) -> list[str]:
    """Return the files of a run's code of which the hub has another version, or none."""
    entries = {entry.path: entry for entry in desired.entries}
    code = desired.host.paths.code
    return [
        path
        for path in desired.run_code.files
        if not current.has_content(entries[f"{code}/{path}"])
    ]


def has_runs_to_move(
    desired: DesiredHostState, current: HostFacts, contents: MachineContents
) -> bool:
    """Return whether the hub's repeated runs must move to the folder that they now belong in.

    Their folder has another name after a change of `name`. Release 0.1.0 has used a new folder
    for each configuration.
    """
    existing = contents.listing.paths
    return (
        bool(desired.runs_folder and current.runs_folder)
        and contents.listing.is_folder(f"{current.runs_folder}/1")
        and desired.runs_folder not in existing
    )


def report_run_change(
    desired: DesiredHostState,
    current: HostFacts,
    contents: MachineContents,
    report: Callable[[str], None],
) -> None:
    """Say that the hub turns to another run, if it does."""
    existing = contents.listing.paths
    before = current.runs_folder
    if before not in existing or desired.run_folder in ("", before) or desired.runs_folder:
        return
    if desired.run_folder in existing:
        report(f"these settings and this code have a run already, in {desired.run_folder}")
    else:
        files = list_changed_code(desired, current)
        files = [file for file in files if file != INITIAL_MODEL_FILE]
        cause = f"code ({format_file_names(files)}) begins" if files else "settings begin"
        report(f"the changed {cause} another run, in {desired.run_folder}")
    report(f"the earlier run stays in {before}")


def build_keeping_script(host: InventoryHost, run_folder: str) -> str:
    """Return a script that copies a ServerApp's files into their run, before another begins."""
    work = f"{host.paths.work}/{CLOUD}"
    return build_script_call("keep_app_files.sh", work, run_folder, RunFiles.APP_FILES)
