"""Says what `--apply` changes in the hub's run, and what becomes of the run that was in use."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from hierfl.config import CLOUD
from hierfl.config.digest import compute_config_digest
from hierfl.config.read import read_config
from hierfl.deploy.ssh.desired_state import INITIAL_MODEL_FILE, DesiredHostState, is_run_code
from hierfl.deploy.ssh.host_facts import HostFacts
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.machine_contents import MachineContents
from hierfl.deploy.ssh.scripts import build_script_call
from hierfl.errors import HierflError
from hierfl.file_names import RunFiles
from hierfl.units import join_names

MAX_NAMED_CAUSES = 5


def list_changed_code(desired: DesiredHostState, current: HostFacts) -> list[str]:
    """Return the files of a run's code of which the hub has another version, or none."""
    entries = {entry.path: entry for entry in desired.entries}
    code = desired.host.paths.code
    return [
        path
        for path in desired.run_code.files
        if not current.has_content(entries[f"{code}/{path}"])
    ]


def list_deleted_code(desired: DesiredHostState, current: HostFacts) -> list[str]:
    """Return the modules and settings that `--apply` has sent, and that this computer lacks now."""
    code = f"{desired.host.paths.code}/"
    recorded = current.owner.record.files if current.owner.record else ()
    sent = {*recorded} & {*current.managed_files}
    return [
        path.removeprefix(code)
        for path in sorted(sent - {entry.path for entry in desired.entries})
        if path.startswith(code) and not path.startswith(desired.kept_folders)
        if is_run_code(path) and path.removeprefix(code) not in desired.ignored_code
    ]


def has_runs_to_move(
    desired: DesiredHostState, current: HostFacts, contents: MachineContents
) -> bool:
    """Return whether the hub's repeated runs must move to the folder that they now belong in.

    Their folder has another name after a change of `name`, and lies elsewhere after a change of
    `paths.state`.
    """
    existing = contents.listing.paths
    return (
        bool(desired.runs_folder and current.runs_folder)
        and contents.listing.is_folder(f"{current.runs_folder}/1")
        and desired.runs_folder not in existing
    )


def describe_run_change(
    desired: DesiredHostState, current: HostFacts, contents: MachineContents, last_run: str
) -> Iterator[str]:
    """Yield lines on what a change of the hub does to `last_run`, its last single run's folder."""
    existing = contents.listing.paths
    if last_run not in existing or not desired.run_folder or desired.runs_folder:
        return
    if desired.run_folder == last_run:
        if current.owner.topology:  # after `remove`, installing again is no change
            yield f"this change begins no other run: {last_run} is in use until `train` starts over"
        return
    if desired.run_folder in existing:
        yield f"these settings and this code have a run already, in {desired.run_folder}"
    else:
        yield f"another run begins in {desired.run_folder}{_format_causes(desired, current)}"
    yield f"the earlier run stays in {last_run}"


def _format_causes(desired: DesiredHostState, current: HostFacts) -> str:
    """Return ", after a change of ..." with the keys and files; "" if they are not known."""
    try:
        before, now = (
            compute_config_digest(read_config(text))
            for text in (current.owner.topology, desired.topology)
        )
    except HierflError:
        return ""
    keys = before.find_differing_keys(now)
    files = [*list_changed_code(desired, current), *list_deleted_code(desired, current)]
    names = [*("start_from" if file == INITIAL_MODEL_FILE else file for file in files), *keys]
    return f", after a change of {join_names(names, MAX_NAMED_CAUSES)}" if names else ""


def build_moving_script(desired: DesiredHostState, former_folder: str) -> str:
    """Return a script that moves the repeated runs, also into a state folder that is new."""
    host = desired.host
    lines = [
        f"[ -d {folder} ] || install -d -m {mode} -o {host.user} -g root {folder}"
        for folder, mode in ((host.paths.state, 750), (host.paths.runs, 700))
    ]
    return "\n".join([*lines, shlex.join(["mv", "-T", former_folder, desired.run_folder])])


def build_keeping_script(host: InventoryHost, run_folder: str) -> str:
    """Return a script that copies a ServerApp's files into their run, before another begins."""
    work = f"{host.paths.work}/{CLOUD}"
    return build_script_call("keep_app_files.sh", work, run_folder, RunFiles.APP_FILES)
