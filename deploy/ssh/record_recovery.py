"""Rebuilds the record of a machine that has none, or whose record lacks the installed federation.

Only what bears a mark of `hierfl deploy` is recorded. The rest counts as the owner's, and stays.
`hierfl.migrate.machines` knows these marks.
"""

from __future__ import annotations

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
from hierfl.migrate.machines import (
    find_node_user,
    is_app_work_folder,
    is_deployed_run,
    list_unpacked_files,
    parse_run_folder_name,
    select_made_folders,
)


def record_found_results(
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
        name = parse_run_folder_name(basename(folder))
        if name is None:
            continue
        identity = identify_topology(topology)
        if identity is None:  # the run has not begun
            is_deployed = installed is not None and installed.name == name.federation
            identity = installed
        else:
            is_deployed = is_deployed_run(name, parse_stored_topology(topology), paths.config)
        if identity and is_deployed:
            results = _list_topology_results(identity, topology, paths, listing)
            results.runs = [f"{paths.runs}/{name.original}"]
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

    Without a record and without units, only their names tell whose files these are.
    """
    found = _list_node_results(identity, names, paths, listing)
    assigned = {path for results in record.federations for path in (*results.nodes, *results.work)}
    found.nodes = [path for path in found.nodes if path not in assigned]
    found.work = [path for path in found.work if path not in assigned]
    found.is_assumed = True
    if found.nodes or found.work:
        record.federations.insert(0, found)


def record_found_files(record: MachineRecord, paths: HostPaths, listing: HostListing) -> None:
    """Add the files that `--apply` has unpacked, and the folders that it has made or taken over."""
    unpacked = list_unpacked_files(listing.paths, paths.config)
    record.files = append_paths(record.files, unpacked)
    if listing.paths.keys() & {paths.package_constraints_file, paths.package_stamp_file}:
        record.environments = append_paths(record.environments, [paths.venv])
        record.folders += select_made_folders(listing.paths, [paths.venv])
    if record.files:
        inner = [path for path in listing.paths if path.startswith(f"{paths.code}/")]
        config = [paths.config, paths.certs, paths.code, paths.started_units_folder, *inner]
        record.folders += select_made_folders(listing.paths, config)
    if user := find_state_user(paths, listing):
        record.users = sorted({*record.users, user})
    if user and record.federations:
        below = [paths.state, paths.nodes, paths.runs, paths.work, paths.cache]
        record.folders += [
            path for path in filter(listing.is_folder, below) if listing.paths[path].owner == user
        ]


def find_state_user(paths: HostPaths, listing: HostListing) -> str:
    """Return the user to whom `--apply` has given the state folder; "" if it has not done so."""
    return find_node_user(listing.paths.get(f"{paths.state}/."))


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
        if is_app_work_folder(listing.paths[path] for path in listing.list_children(work)):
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
