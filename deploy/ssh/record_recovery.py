"""Reconstructs the record of a machine that a release up to 0.11.0 has installed, or has left.

Only what bears a mark of `hierfl deploy` is recorded. The rest counts as the owner's, and stays.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from posixpath import basename

from hierfl.deploy.ssh.federation_identity import (
    FederationIdentity,
    identify_topology,
    list_stored_nodes,
    parse_stored_topology,
)
from hierfl.deploy.ssh.host_listing import HostListing
from hierfl.deploy.ssh.inventory import HostPaths
from hierfl.deploy.ssh.machine_owner import MachineOwner
from hierfl.deploy.ssh.machine_record import FederationResults, MachineRecord, append_paths
from hierfl.deploy.ssh.scripts import build_script_call, decode_lines
from hierfl.deploy.ssh.ssh import RemoteShell

_RUN_FOLDER_PATTERN = re.compile(r"(?P<folder>(?P<name>.+?)(-[0-9a-f]{8})?)(\.earlier-[0-9]+)?")


def record_earlier_results(
    record: MachineRecord,
    remote: RemoteShell,
    paths: HostPaths,
    owner: MachineOwner,
    listing: HostListing,
) -> None:
    """Add the results that stored topologies assign to a federation; no others are known.

    Raises:
        RunFailed: if the host cannot be reached.
    """
    installed = owner.installed
    for folder, topology in _read_run_topologies(remote, paths, listing):
        parts = _RUN_FOLDER_PATTERN.fullmatch(basename(folder))
        if parts is None:
            continue
        identity = identify_topology(topology)
        if identity is None:  # the run has not begun
            is_deployed = installed is not None and installed.name == parts["name"]
            identity = installed
        else:  # a run that was started by hand has another folder of the topology
            is_deployed = parse_stored_topology(topology).get("folder") == paths.config
            is_deployed &= identity.name in (parts["name"], parts["folder"])
        if identity and is_deployed:
            results = _list_topology_results(identity, topology, paths, listing)
            results.runs = [f"{paths.runs}/{parts['folder']}"]
            record.federations.append(results)
    if installed is None and (left := identify_topology(owner.topology)):  # by `nodes: []`
        record.federations.append(_list_topology_results(left, owner.topology, paths, listing))
    for results in record.federations:
        results.is_assumed = not results.identity.has_chosen_name
    for results in record.find_results(installed) if installed else ():
        results.is_assumed = False


def record_installed_federation(
    record: MachineRecord, paths: HostPaths, owner: MachineOwner, listing: HostListing
) -> None:
    """Add the files and the results of the installed federation, which is not in the record."""
    assert owner.installed is not None
    results = record.take_results(owner.installed)
    results.add_results(_list_topology_results(owner.installed, owner.topology, paths, listing))
    results.runs = append_paths(results.runs, [*filter(None, [owner.runs_folder])])
    for other in record.federations:  # the installed nodes have replaced the files of earlier ones
        other.nodes = [node for node in other.nodes if node not in results.nodes]
        other.work = [folder for folder in other.work if folder not in results.work]
    record.federations.append(results)
    record.files = append_paths(record.files, [paths.topology, *owner.unit_files])
    record.users = sorted({*record.users, *owner.users})


def record_unassigned_node_results(
    record: MachineRecord,
    identity: FederationIdentity,
    names: Iterable[str],
    paths: HostPaths,
    listing: HostListing,
) -> None:
    """Assume that what nodes of these names have written is this federation's, if it is nobody's.

    After `remove` of an earlier release, only their names tell whose files these are.
    """
    found = _list_node_results(identity, names, paths, listing)
    assigned = {path for results in record.federations for path in (*results.nodes, *results.work)}
    found.nodes = [path for path in found.nodes if path not in assigned]
    found.work = [path for path in found.work if path not in assigned]
    found.is_assumed = True
    if found.nodes or found.work:
        record.federations.insert(0, found)


def record_earlier_files(record: MachineRecord, paths: HostPaths, listing: HostListing) -> None:
    """Add the files that `--apply` has unpacked, and the folders that it has made or taken over."""
    # The archives of all releases give their files the time 0.
    unpacked = [
        path
        for path, listed in listing.paths.items()
        if path.startswith(f"{paths.config}/") and listed.kind == "f" and not listed.changed_at
    ]
    record.files = append_paths(record.files, unpacked)
    if listing.paths.keys() & {paths.package_constraints_file, paths.package_stamp_file}:
        record.environments = append_paths(record.environments, [paths.venv])
        record.folders += _select_folders([paths.venv], listing)
    if record.files:
        inner = [path for path in listing.paths if path.startswith(f"{paths.code}/")]
        config = [paths.config, paths.certs, paths.code, paths.started_units_folder, *inner]
        record.folders += _select_folders(config, listing)
    if user := find_earlier_user(paths, listing):
        record.users = sorted({*record.users, user})
    if user and record.federations:
        below = [paths.state, paths.nodes, paths.runs, paths.work, paths.cache]
        record.folders += [
            path for path in filter(listing.is_folder, below) if listing.paths[path].owner == user
        ]


def find_earlier_user(paths: HostPaths, listing: HostListing) -> str:
    """Return the user to whom an earlier `--apply` has given the state folder; "" if none has."""
    state = listing.paths.get(f"{paths.state}/.")
    return state.owner if state and (state.mode, state.group) == (0o750, "root") else ""


def _select_folders(paths: Iterable[str], listing: HostListing) -> list[str]:
    """Return the folders that have the mode and the owner that `--apply` has given them."""
    return [
        path
        for path in filter(listing.is_folder, paths)
        if ((listed := listing.paths[path]).mode, listed.owner, listed.group)
        == (0o755, "root", "root")
    ]


def _list_topology_results(
    identity: FederationIdentity, topology: str, paths: HostPaths, listing: HostListing
) -> FederationResults:
    """Return the places at which the nodes of a stored topology have written."""
    names = list_stored_nodes(parse_stored_topology(topology))
    return _list_node_results(identity, names, paths, listing)


def _list_node_results(
    identity: FederationIdentity, names: Iterable[str], paths: HostPaths, listing: HostListing
) -> FederationResults:
    """Return the places at which nodes of these names have written."""
    results = FederationResults(identity=identity)
    writers = listing.list_node_writers(paths.nodes)
    for name in names:
        work = f"{paths.work}/{name}"
        links = (path for path in listing.list_children(work) if listing.paths[path].kind == "l")
        if any(links):  # an app's unit makes them when it starts
            results.work.append(work)
        if name in writers:
            results.nodes.append(f"{paths.nodes}/{name}")
    return results


def _read_run_topologies(
    remote: RemoteShell, paths: HostPaths, listing: HostListing
) -> Iterator[tuple[str, str]]:
    """Yield each folder in `paths.runs` with the text of its last config.yaml, the oldest first."""
    folders = sorted(
        filter(listing.is_folder, listing.list_children(paths.runs)),
        key=lambda folder: listing.paths[folder].changed_at,
    )
    if folders:
        script = build_script_call("read_run_topologies.sh", *folders)
        texts = decode_lines(remote.read_output(script))
        yield from zip(folders, texts, strict=False)
