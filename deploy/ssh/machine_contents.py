"""Sorts what a machine has into one federation's own paths, those of others, and the owner's."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from posixpath import basename, dirname

from hierfl.deploy.ssh.federation_identity import FederationIdentity
from hierfl.deploy.ssh.host_listing import HostListing
from hierfl.deploy.ssh.inventory import HostPaths, InventoryHost
from hierfl.deploy.ssh.machine_owner import MachineOwner
from hierfl.deploy.ssh.machine_record import MachineRecord
from hierfl.deploy.ssh.record_recovery import (
    find_state_user,
    record_found_files,
    record_found_results,
    record_installed_federation,
    record_unassigned_node_results,
)
from hierfl.deploy.ssh.ssh import RemoteShell


class MachineContents:
    """What `--apply`, `fetch` and `remove` may touch on a machine; the constructor asks it.

    Args:
        remote: the machine's shell.
        nodes: the names of the federation's nodes and groups on the machine.
        identity: the federation that is to act on the machine.
        host: the machine in the hosts file.
        owner: whose federation the machine has.
        further: see `HostListing`.
        adopts: whether the federation that was installed last is this one, whatever differs.
        only_reads: whether the caller changes nothing, and so may take a node's files by its name.

    Attributes:
        listing: the paths that exist.
        record: the machine's record, without this federation's results.
        own: this federation's results.
        is_last: whether the installed files are this federation's, or nobody's.
        successor: the results of the last federation, if that has another name or is another one.

    Raises:
        RunFailed: if the machine cannot be reached.
    """

    def __init__(
        self,
        remote: RemoteShell,
        nodes: Iterable[str],
        identity: FederationIdentity,
        host: InventoryHost,
        owner: MachineOwner,
        further: Iterable[str] = (),
        adopts: bool = False,
        only_reads: bool = False,
    ) -> None:
        paths = host.paths
        record = (owner.record or MachineRecord()).model_copy(deep=True)
        listing = HostListing(remote, paths, record, [*further, *owner.unit_files])
        is_unrecorded = owner.installed is not None and not owner.is_recorded
        if owner.record is None:
            record_found_results(record, remote, paths, owner, listing)
        if is_unrecorded:
            record_installed_federation(record, paths, owner, listing)
        if owner.record is None or is_unrecorded:
            record_found_files(record, paths, listing)
        if adopts and record.federations:
            last = record.federations[-1].identity
            if not last.is_same(identity):
                for results in record.find_adoptable_results(last):
                    results.assign_to(identity)
        self.is_last = all(last.identity.is_same(identity) for last in record.federations[-1:])
        self.listing = listing
        self.record = record
        last_results = record.federations[-1:]
        was_deployed = bool(find_state_user(paths, listing))
        if owner.record is None and self.is_last and (was_deployed or only_reads):
            record_unassigned_node_results(record, identity, nodes, paths, listing)
        self.own = record.take_results(identity)
        self.successor = next((last for last in last_results if last in record.federations), None)
        self._others = record.list_other_results(identity)

    def list_assumed_results(self) -> list[str]:
        """Return the paths among `own` that may just as well be another federation's."""
        assumed = {
            path
            for results in self.record.federations
            if results.is_assumed
            for path in self.listing.list_results(results)
        }
        return [path for path in self.listing.list_results(self.own) if path in assumed]

    def adopt_results(self, federations: Iterable[FederationIdentity]) -> list[str]:
        """Make the assumed results, and those of these federations, surely this federation's.

        Returns:
            The paths that were not surely this federation's before.
        """
        list_paths = self.listing.list_results
        assumed = self.list_assumed_results()
        doubted = dict.fromkeys([*self.map_other_results(), *assumed])
        adopted = [
            results
            for results in self.record.federations
            if results.is_assumed and not {*assumed}.isdisjoint(list_paths(results))
        ]
        for identity in federations:
            adopted += self.record.find_adoptable_results(identity)
        for results in adopted:
            results.assign_to(self.own.identity)
        adopted_paths = {path for results in adopted for path in list_paths(results)}
        return [path for path in doubted if path in adopted_paths]

    def map_other_results(self) -> dict[str, str]:
        """Return the federation's name for each path that is a result of another federation."""
        return {
            path: results.identity.name
            for results in self._others
            for path in self.listing.list_results(results)
        }

    def list_own_files(self) -> list[str]:
        """Return the recorded files that exist, with the bytecode that Python has made of them."""
        files = {path for path in self.record.files if path in self.listing.paths}
        modules = {path.removesuffix(".py") for path in files if path.endswith(".py")}
        files |= {
            path
            for path in self.listing.paths
            if basename(dirname(path)) == "__pycache__"
            and f"{dirname(dirname(path))}/{basename(path).partition('.')[0]}" in modules
        }
        return sorted(files)

    def list_own_folders(self) -> list[str]:
        """Return the recorded folders that exist and are no links, the deepest first."""
        caches = {dirname(path) for path in self.list_own_files() if path.endswith(".pyc")}
        return sorted(filter(self.listing.is_folder, {*self.record.folders, *caches}), reverse=True)

    def forget_paths(self, paths: Iterable[str]) -> None:
        """Take deleted paths out of the record, so that the owner can use their names."""
        gone = {*paths}
        record = self.record
        record.files = [path for path in record.files if path not in gone]
        record.folders = [path for path in record.folders if path not in gone]

    def forget_deleted_paths(self, remote: RemoteShell, paths: HostPaths) -> None:
        """List the machine again, and take the paths that are gone out of the record.

        Raises:
            RunFailed: if the machine cannot be reached.
        """
        self.listing = HostListing(remote, paths, self.build_record(is_installed=True))
        self.forget_paths({*self.record.files, *self.record.folders} - self.listing.paths.keys())

    def build_record(self, is_installed: bool) -> MachineRecord:
        """Return the record to store, in which `own` has its place again.

        Args:
            is_installed: whether this federation is about to be installed. If not, the record
                keeps only the federations that still have results or installed files.
        """
        record = self.record
        federations = [*record.federations]
        has_successor = self.successor is not None and not is_installed
        federations.insert(len(federations) - has_successor, self.own)
        *earlier, last = federations
        kept = [results for results in earlier if self.listing.list_results(results)]
        if is_installed or record.files or record.environments or self.listing.list_results(last):
            kept.append(last)
        # pydantic does not copy the values of an update, and the caller compares with this later.
        return record.model_copy(update={"federations": kept}).model_copy(deep=True)

    def iter_foreign_paths(self, folders: Iterable[str]) -> Iterator[str]:
        """Yield the paths directly in these folders that are no results of any federation."""
        known = {*self.listing.list_results(self.own)}
        for results in self.record.federations:
            known.update(self.listing.list_results(results))
        known |= {dirname(path) for path in known}
        for folder in folders:
            yield from (path for path in self.listing.list_children(folder) if path not in known)
