"""Decides, before `--apply` changes anything, which paths on a host it may make or use.

A path that is missing becomes hierfl's. A folder that was there before is "borrowed": it is used as
it is, if the nodes' user can do so. Nothing else is taken over.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath

from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.host_facts import HostFacts
from hierfl.deploy.ssh.machine_contents import MachineContents
from hierfl.deploy.ssh.machine_owner import SAME_FEDERATION_ADVICE
from hierfl.deploy.ssh.machine_record import FederationResults, append_paths
from hierfl.deploy.ssh.scripts import build_script_call, group_lines
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.errors import RunFailed
from hierfl.units import join_names


class ResultsInTheWay(RunFailed):
    """The nodes would replace what another federation has left."""


@dataclass(frozen=True)
class ClaimedPaths:
    """How `--apply` treats the paths of a host's desired state.

    Attributes:
        borrowed: the paths that were there before, and stay as they are.
        node_folders: the folders that root must make for the nodes, who cannot write to the state
            folder itself.
    """

    borrowed: frozenset[str]
    node_folders: tuple[str, ...]


def claim_paths(
    remote: RemoteShell, desired: DesiredHostState, current: HostFacts, contents: MachineContents
) -> ClaimedPaths:
    """Add to `contents` all that `--apply` and the nodes are going to make on a host.

    Raises:
        RunFailed: if something is in the way, or the host cannot be reached.
    """
    _claim_results(desired, contents)
    borrowed_files = _claim_files(desired, current, contents)
    paths = desired.host.paths
    existing = contents.listing.paths
    wanted = [entry.path for entry in desired.entries if entry.content is None]
    wanted += desired.state_folders
    if desired.installs_package:
        wanted.append(paths.venv)
    own = {*contents.list_own_folders()}
    borrowed = [folder for folder in wanted if folder in existing and folder not in own]
    writable = _check_access(remote, desired, borrowed)
    node_folders: list[str] = []
    if paths.state in borrowed and paths.state not in writable:
        node_folders = [
            path for path in (*desired.state_folders, paths.data) if path not in existing
        ]
    needed = [*wanted, *node_folders]
    if desired.app_folders:
        needed.append(paths.data)
    if desired.units and paths.state not in borrowed:
        needed.append(paths.cache)  # the state folder is the nodes' home
    above = [str(parent) for folder in needed for parent in PurePosixPath(folder).parents]
    made = [folder for folder in (*above, *needed) if folder in own or folder not in existing]
    record = contents.record
    record.folders = append_paths([path for path in record.folders if path in own], made)
    if desired.units:
        record.users = sorted({*record.users, desired.host.user})
    if desired.installs_package:
        record.environments = append_paths(record.environments, [paths.venv])
    return ClaimedPaths(frozenset([*borrowed, *borrowed_files]), tuple(node_folders))


def _claim_results(desired: DesiredHostState, contents: MachineContents) -> None:
    """Record where the nodes will write, unless results or files of others are there."""
    listing = contents.listing
    wanted = FederationResults(
        identity=desired.identity,
        runs=[*filter(None, [desired.run_folder])],
        nodes=[f"{desired.host.paths.nodes}/{name}" for name in desired.state_writers],
        work=desired.app_folders,
    )
    if desired.run_folder and not desired.runs_folder:
        wanted.code_digests = {desired.run_folder: desired.run_code.digest}
    others = contents.map_other_results()
    # What is not another federation's is this one's, also from before a renaming.
    recorded = {
        path
        for results in contents.record.federations
        for path in listing.list_results(results)
        if path not in others
    }
    recorded.update(listing.list_results(contents.own))
    in_the_way = [path for path in listing.list_results(wanted) if path not in recorded]
    remedy = "Give this host a `paths.state` of its own in the hosts file."
    if taken := [path for path in in_the_way if path in others]:
        raise ResultsInTheWay(
            f"another federation, {others[taken[0]]}, has left {join_names(taken, 3)}, "
            "which these nodes would replace",
            f"{remedy}\n{SAME_FEDERATION_ADVICE}",
        )
    # The owner may have prepared an app's working folder, which then stays the owner's.
    if foreign := [path for path in in_the_way if path not in wanted.work]:
        raise _explain_foreign_paths(foreign, remedy)
    wanted.work = [folder for folder in wanted.work if folder not in in_the_way]
    contents.own.add_results(wanted)


def _claim_files(
    desired: DesiredHostState, current: HostFacts, contents: MachineContents
) -> list[str]:
    """Record the files that will be written; return the owner's files that are right already."""
    existing = contents.listing.paths
    record = contents.record
    own = {*record.files}
    files = [entry for entry in desired.entries if entry.content is not None]
    foreign = {entry.path: entry for entry in files if entry.path in existing.keys() - own}
    in_the_way = [
        path for path in foreign if current.entries.get(path) != foreign[path].format_state()
    ]
    if in_the_way:
        raise _explain_foreign_paths(in_the_way, "Or give this host another `paths.config`.")
    venv = desired.host.paths.venv
    if (
        desired.installs_package
        and f"{venv}/package" in existing
        and desired.host.paths.package_constraints_file not in existing
        and venv not in record.environments
    ):
        raise _explain_foreign_paths([f"{venv}/package"], "Or give this host another `paths.venv`.")
    written = [entry.path for entry in files if entry.path not in foreign]
    record.files = append_paths([path for path in record.files if path in existing], written)
    return [*foreign]


def _explain_foreign_paths(paths: list[str], other_remedy: str) -> RunFailed:
    return RunFailed(
        f"`hierfl deploy` has not made {join_names(paths, 3)}, and would have to replace that",
        f"Move it away on this host. {other_remedy}",
    )


def _check_access(remote: RemoteShell, desired: DesiredHostState, folders: list[str]) -> set[str]:
    """Return the folders to which the nodes' user can write; refuse those that it cannot use."""
    if not folders:
        return set()
    host = desired.host
    script = build_script_call("check_access.sh", host.user, *folders)
    access = group_lines(remote.read_output(script))
    for folder in folders:
        must_write = folder in desired.state_folders
        if folder not in access["write" if must_write else "enter"]:
            key = _find_folder_key(folder, host.paths.model_dump())
            raise RunFailed(
                f"the user {host.user} cannot {'write to' if must_write else 'enter'} {folder}, "
                "and hierfl does not change a folder that it has not made",
                f"Give this host a new `paths.{key}` outside of that folder. Or give {host.user} "
                "access to it.",
            )
    return {*access["write"]}


def _find_folder_key(folder: str, paths: Mapping[str, str]) -> str:
    """Return the key of `paths` whose folder is the nearest one at or above a folder."""
    keys: Iterable[str] = (key for key in paths if PurePosixPath(folder).is_relative_to(paths[key]))
    return max(keys, key=lambda key: len(paths[key]))
