"""Brings one host to its desired state: what differs is changed and reported, the rest is kept.

No state of the hosts is kept on this machine. On the host, the folder `started` has one file per
systemd unit, with the fingerprint of what the unit was started with. The file is written only after
the start, so running an interrupted deployment again completes it.
"""

from __future__ import annotations

import shlex
import threading
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from pathlib import PurePosixPath
from typing import Any

import yaml

from hierfl.deploy.ssh.desired_state import (
    DesiredHostState,
    HostFileEntry,
    pack_tar_archive,
)
from hierfl.deploy.ssh.host_facts import HostFacts
from hierfl.deploy.ssh.installation import install_package
from hierfl.deploy.ssh.journal import MAX_JOURNAL_MIB, build_journal_script
from hierfl.deploy.ssh.package import InstallPackage
from hierfl.deploy.ssh.scripts import build_script_call
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.units import PI_FIRMWARE_GROUP
from hierfl.errors import RunFailed
from hierfl.tls.identity import CA_FILE_STEM
from hierfl.version import __version__

LineReporter = Callable[[str], None]

LARGE_TRANSFER_BYTES = 32 << 20
_LARGE_TRANSFERS = threading.Semaphore(2)
"""Limits the number of large archives, as with an encoder, that are in memory at once."""


def apply_desired_state(
    remote: RemoteShell,
    desired: DesiredHostState,
    report: LineReporter,
    package: InstallPackage | None = None,
) -> None:
    """Bring a host to its desired state over ssh, and restart the affected systemd units.

    Args:
        remote: the shell of the host.
        desired: the host's desired state.
        report: called with a line for each change.
        package: the package for the host's venv; used only if `desired.installs_package`.

    Raises:
        RunFailed: if the host cannot be reached, or a command on it fails.
    """
    current = HostFacts(remote, desired)
    package = (
        package.select_parts(desired.extras, desired.needs_torch)
        if package and desired.installs_package
        else None
    )
    _check_host(desired, current, report)
    user = desired.host.user
    paths = desired.host.paths
    if desired.units and (not current.has_user or current.lacks_firmware_group):
        remote.run_as_root(build_script_call("prepare_user.sh", user, paths.state))
    if desired.units and not current.has_user:
        report(f"user {user} created")
    if desired.units and current.lacks_firmware_group:
        report(f"user {user} added to the group {PI_FIRMWARE_GROUP}, to read the Pi's sensors")
        # A process gets its groups when it starts.
        current.unit_fingerprints = dict.fromkeys(current.unit_fingerprints, "")
    package_to_install = (
        package
        if package and current.package_fingerprint != package.compute_fingerprint()
        else None
    )
    if package_to_install:
        install_package(remote, paths, package_to_install, report)
    journal = _sync_journal(remote, desired, current, report)
    files = _sync_files(remote, desired, current, report)
    started = _restart_changed_units(remote, desired, package, current, report)
    if not (package_to_install or journal or files or started):
        report("nothing to change")


def _check_host(desired: DesiredHostState, current: HostFacts, report: LineReporter) -> None:
    """Raise RunFailed if the host cannot take this deployment; report lesser problems."""
    if desired.host.python and not current.hierfl_version:
        raise RunFailed(
            f"{desired.host.python} has no hierfl",
            f"It is this host's `python` in hosts.yaml. Without that key, a venv is created in "
            f"{desired.host.paths.venv}.",
        )
    if other := current.other_config:
        raise RunFailed(
            f"this machine has the units of a deployment in {other}",
            "A machine can have one deployment. To remove that one, run --apply with "
            f"`nodes: []` and `paths: {{config: {other}}}` for this host.",
        )
    if (
        desired.units
        and current.code_folders
        and (other_name := _find_other_federation(desired, current))
    ):
        raise RunFailed(
            f"this machine has nodes of another federation, {other_name}, which would be replaced",
            "A machine can have one federation. To remove the other one, run --apply with\n"
            "`nodes: []` for this host; its runs and data stay. If it is the same one, change\n"
            "only one of its name, its CA, and its nodes or addresses at a time.",
        )
    absent = [path for path in desired.host_only_keys if path not in current.managed_files]
    if absent:
        raise RunFailed(
            f"{', '.join(absent)} is missing both on the host and on this machine",
            "Create a new key with `hierfl certs TOPOLOGY --out DIR`.",
        )
    if desired.units and not current.limits_memory:
        report(
            "this kernel limits no memory, so `memory` has no effect: on a Raspberry Pi, add "
            "cgroup_enable=memory to the line in /boot/firmware/cmdline.txt, and restart it"
        )
    for risk in current.risks if desired.units else ():
        report(f"warning: {risk.problem} {risk.remedy}")
    if current.hierfl_version not in ("", __version__):
        report(
            f"{desired.host.python} has hierfl {current.hierfl_version}; "
            f"this machine has {__version__}"
        )


def _find_other_federation(desired: DesiredHostState, current: HostFacts) -> str:
    """Return the name of the federation on the host, if that is another federation; else "".

    Two federations count as different if at least two of these differ: name, CA and nodes.
    """
    entries = {entry.path: entry for entry in desired.entries}
    try:
        host_topology = yaml.safe_load(current.topology)
        new_topology = yaml.safe_load(entries[desired.host.paths.topology].content or b"")
        is_renamed = host_topology["name"] != new_topology["name"]
        has_other_nodes = _extract_node_layout(host_topology) != _extract_node_layout(new_topology)
    except (yaml.YAMLError, KeyError, TypeError):  # a missing or damaged topology is replaced
        return ""
    ca = entries.get(f"{desired.host.paths.certs}/{CA_FILE_STEM}.crt")
    has_other_ca = (
        ca is not None and current.entries.get(ca.path, ca.format_state()) != ca.format_state()
    )
    # A single difference is an ordinary change to the same federation.
    return str(host_topology["name"]) if is_renamed + has_other_nodes + has_other_ca > 1 else ""


def _extract_node_layout(parent: Mapping[str, Any]) -> object:
    """Return the names and addresses of all nodes in a topology, or below one of its edges."""
    below = [(edge["name"], _extract_node_layout(edge)) for edge in parent.get("edges") or ()]
    return parent.get("cloud", parent)["address"], parent.get("devices"), below


# -- files ----------------------------------------------------------------------------------------


def _sync_files(
    remote: RemoteShell, desired: DesiredHostState, current: HostFacts, report: LineReporter
) -> bool:
    """Write files that differ, remove those that are not needed; return whether any changed."""
    changed_entries = [
        entry
        for entry in desired.entries
        if current.entries.get(entry.path) != entry.format_state()
    ]
    wanted_paths = {entry.path for entry in desired.entries} | set(desired.host_only_keys)
    unwanted_paths = _list_unwanted_paths(desired, current, wanted_paths)
    obsolete_units = [
        unit
        for unit in current.unit_fingerprints
        if unit not in {unit.name for unit in desired.units}
    ]
    files = [entry for entry in changed_entries if entry.content is not None]
    script = [
        *_build_chown_commands(desired, current),
        *_build_run_migration_commands(desired, current),
        *_build_writing_commands(changed_entries),
        *_build_unit_removal_commands(desired, obsolete_units),
        *_build_path_removal_commands(desired, unwanted_paths, wanted_paths),
    ]
    if script:
        is_large = sum(len(entry.content or b"") for entry in files) > LARGE_TRANSFER_BYTES
        with _LARGE_TRANSFERS if is_large else nullcontext():
            remote.run_as_root("\n".join(script), pack_tar_archive(files))
    _report_file_changes(current, changed_entries, obsolete_units, unwanted_paths, report)
    return bool(script)


def _list_unwanted_paths(
    desired: DesiredHostState, current: HostFacts, wanted_paths: set[str]
) -> list[str]:
    """Return the certificates, code and unit files that the host has, but should not have."""
    unwanted = sorted(
        path
        for path in current.managed_files
        if path not in wanted_paths and not path.startswith(desired.kept_folders)
    )
    return unwanted + current.stray_unit_files


def _build_writing_commands(entries: list[HostFileEntry]) -> list[str]:
    """Return the commands that create folders, and unpack the files from standard input."""
    commands = [  # tar would replace a link, for example to a larger disk, by an empty folder
        f"install -d -m {entry.mode:o} -o {entry.owner} -g root {shlex.quote(entry.path)}"
        for entry in entries
        if entry.content is None
    ]
    if any(entry.content is not None for entry in entries):
        commands.append("tar -xpf - -C /")
    return commands


def _build_unit_removal_commands(desired: DesiredHostState, units: list[str]) -> list[str]:
    """Return the commands that stop and disable units, and delete their fingerprints."""
    commands = []
    for unit in map(shlex.quote, units):  # names of files on the host
        commands.append(f"systemctl disable --now {unit}.service")
        commands.append(f"rm {desired.host.paths.started_units_folder}/{unit}")
    return commands


def _build_path_removal_commands(
    desired: DesiredHostState, unwanted_paths: list[str], wanted_paths: set[str]
) -> list[str]:
    """Return the commands that delete paths, and the folders of code that become empty."""
    commands = [f"rm -d {shlex.quote(path)}" for path in unwanted_paths]
    # The names of emptied folders may tell of other nodes' data.
    folders = {str(folder) for path in unwanted_paths for folder in PurePosixPath(path).parents}
    commands += [
        f"rmdir --ignore-fail-on-non-empty {shlex.quote(folder)}"
        for folder in sorted(folders - wanted_paths, reverse=True)
        if folder.startswith(f"{desired.host.paths.code}/")
    ]
    return commands


def _report_file_changes(
    current: HostFacts,
    changed_entries: list[HostFileEntry],
    obsolete_units: list[str],
    removed_paths: list[str],
    report: LineReporter,
) -> None:
    for entry in changed_entries:
        report(f"{entry.path} {'changed' if entry.path in current.entries else 'created'}")
    for unit in obsolete_units:
        report(f"{unit} stopped: it no longer belongs to this host")
    for path in removed_paths:
        report(f"{path} removed")


def _sync_journal(
    remote: RemoteShell, desired: DesiredHostState, current: HostFacts, report: LineReporter
) -> bool:
    """Let a Pi keep its journal while it has nodes; return whether that was a change."""
    keeps = bool(desired.units)
    if current.journal != ("volatile" if keeps else "kept"):
        return False
    remote.run_as_root(build_journal_script(keeps))
    report(
        f"the journal is now kept on the card, up to {MAX_JOURNAL_MIB} MiB"
        if keeps
        else "the journal has the system's settings again"
    )
    return True


def _create_app_folders(remote: RemoteShell, desired: DesiredHostState) -> None:
    """Create the working folders of a Flower app's nodes, and the default folder of data."""
    host = desired.host
    remote.run_as_root(
        build_script_call("create_app_folders.sh", host.user, host.paths.data, *desired.app_folders)
    )


def _build_chown_commands(desired: DesiredHostState, current: HostFacts) -> list[str]:
    """Return the commands that transfer the nodes' files to a changed `user`.

    All units are stopped first and lose their fingerprints, so that they are restarted later. Other
    files in the state folder, which may be a whole disk, keep their owners.
    """
    state = desired.host.paths.state
    started = desired.host.paths.started_units_folder
    owner = current.entries.get(state, "").rpartition(" ")[2]
    if owner in ("", desired.host.user):
        return []
    current.unit_fingerprints = dict.fromkeys(current.unit_fingerprints, "")
    units = map(shlex.quote, current.unit_fingerprints)
    stop = [f": > {started}/{unit}\nsystemctl stop {unit}.service" for unit in units]
    paths = desired.host.paths
    written = [paths.nodes, paths.runs, paths.work, paths.cache]
    give = [
        f"if [ -d {folder} ]; then chown -R {desired.host.user} {folder}; fi" for folder in written
    ]
    # The caller changes the state folder's own owner afterwards, so an interruption is noticed.
    return [*stop, *give]


def _build_run_migration_commands(desired: DesiredHostState, current: HostFacts) -> list[str]:
    """Return the commands that move the runs of a topology with `repeat` to their present folder.

    Release 0.1.0 used a new folder whenever the configuration changed.
    """
    before = current.runs_folder
    now = desired.runs_folder
    if not now or before in ("", now):
        return []
    before = shlex.quote(before)
    return [
        f"if [ -d {before}/1 ] && [ ! -e {now} ]; then systemctl stop hierfl-cloud.service; "
        f"mv {before} {now}; fi"
    ]


# -- units ----------------------------------------------------------------------------------------


def _restart_changed_units(
    remote: RemoteShell,
    desired: DesiredHostState,
    package: InstallPackage | None,
    current: HostFacts,
    report: LineReporter,
) -> bool:
    """Restart the units whose fingerprint has changed since their start; return whether any has."""
    fingerprints = {unit: desired.compute_fingerprint(unit, package) for unit in desired.units}
    outdated = [
        unit
        for unit in desired.units
        if current.unit_fingerprints.get(unit.name) != fingerprints[unit]
    ]
    if outdated and desired.app_folders:
        _create_app_folders(remote, desired)
    host = desired.host
    for unit in outdated:
        record = f"{host.paths.started_units_folder}/{unit.name}"
        arguments = (unit.service, host.user, host.interpreter, fingerprints[unit], record)
        remote.run_as_root(build_script_call("restart_unit.sh", *arguments))
        report(
            f"{unit.name} {'restarted' if unit.name in current.unit_fingerprints else 'started'}"
        )
    return bool(outdated)
