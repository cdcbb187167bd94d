"""The record on each machine of what `hierfl deploy` has made there, and for which federation.

The record lies beside the units. Only root can write there, it is the same place whatever `paths`
says, and it outlasts `remove` for as long as a federation has results on the machine.
"""

from __future__ import annotations

import json

from pydantic import BaseModel

from hierfl.deploy.ssh import units
from hierfl.deploy.ssh.federation_identity import FederationIdentity
from hierfl.deploy.ssh.scripts import build_script_call
from hierfl.errors import IncompatibleReleaseError, RunFailed

RECORD_FORMAT = 1


class FederationResults(BaseModel):
    """Where the nodes of one federation write on a machine; all paths are absolute.

    Attributes:
        identity: the federation, as it was at its last `--apply`.
        runs: the cloud's run folders, the last one in use last. The copies FOLDER.earlier-N, which
            `train` sets aside, belong to their folder.
        code_digests: the hash of a run's code and of its `start_from` model, by its folder in
            `runs`. Repeated runs have none, and neither have runs that were found without a record.
        nodes: STATE/nodes/NAME for each node, which stands for the files that the node writes.
        work: the working folders of a Flower app's nodes.
        is_assumed: whether these results were found without a record, and nothing tells them from
            those of another federation with the same nodes. They are never purged.
    """

    identity: FederationIdentity
    runs: list[str] = []
    code_digests: dict[str, str] = {}
    nodes: list[str] = []
    work: list[str] = []
    is_assumed: bool = False

    def assign_to(self, owner: FederationIdentity) -> None:
        """Make these results surely those of a federation; they stay with their name."""
        self.identity = owner.model_copy(update={"name": self.identity.name})
        self.is_assumed = False

    def add_results(self, other: FederationResults) -> None:
        """Add the paths of other results at the end, also those that these have already."""
        self.runs = append_paths(self.runs, other.runs)
        self.code_digests = self.code_digests | other.code_digests
        self.nodes = append_paths(self.nodes, other.nodes)
        self.work = append_paths(self.work, other.work)


class MachineRecord(BaseModel):
    """What hierfl has made on a machine; all paths are absolute.

    Attributes:
        format: the version of this format.
        federations: the federations that have used the machine, the last one to be installed last.
        files: the topology, certificates, code and unit files.
        folders: the folders, each of which is deleted only when it is empty.
        environments: the venvs into which hierfl was installed.
        users: the users as whom nodes have run.
    """

    format: int = RECORD_FORMAT
    federations: list[FederationResults] = []
    files: list[str] = []
    folders: list[str] = []
    environments: list[str] = []
    users: list[str] = []

    def take_results(self, identity: FederationIdentity) -> FederationResults:
        """Remove a federation's results from the record, and return them.

        Runs belong to a name: those of the same federation under another name stay in the record.
        Assumed results are returned, and stay in the record too.
        """
        own = FederationResults(identity=identity)
        for results in self.find_results(identity):
            own.add_results(results)
            if not results.is_assumed:
                self.federations.remove(results)
        return own

    def find_results(self, identity: FederationIdentity) -> list[FederationResults]:
        """Return a federation's results under its present name."""
        return [
            results
            for results in self.federations
            if results.identity.name == identity.name and results.identity.is_same(identity)
        ]

    def find_adoptable_results(self, identity: FederationIdentity) -> list[FederationResults]:
        """Return a federation's results, also those under a former name if that is on record.

        Results that were found without a record have no origin. With another name and the same
        nodes, they look like those from before a renaming, but may well be another federation's.
        """
        return [
            results
            for results in self.federations
            if results.identity.is_same(identity)
            and (results.identity.name == identity.name or results.identity.origin)
        ]

    def list_other_results(self, identity: FederationIdentity) -> list[FederationResults]:
        """Return the results of all other federations."""
        return [results for results in self.federations if not results.identity.is_same(identity)]


def append_paths(paths: list[str], last: list[str]) -> list[str]:
    """Return a list with each of the paths once, in which those of `last` are at the end."""
    moved = dict.fromkeys(last)
    return [*(path for path in paths if path not in moved), *moved]


def get_record_path() -> str:
    """Return the record's path on each machine; systemd ignores hidden files."""
    return f"{units.SYSTEMD_UNIT_FOLDER}/.hierfl-record.json"


def parse_machine_record(content: bytes) -> MachineRecord:
    """Return the record in a file's content.

    Raises:
        IncompatibleReleaseError: if a later release has written the record.
        RunFailed: if the record is damaged.
    """
    try:
        tree = json.loads(content)
        if tree["format"] > RECORD_FORMAT:
            raise IncompatibleReleaseError(
                get_record_path(),
                "is of a later release of hierfl",
                "Upgrade hierfl on this computer.",
            )
        return MachineRecord.model_validate(tree)
    except (ValueError, LookupError, TypeError):
        raise RunFailed(
            f"{get_record_path()} is damaged",
            "Delete that file on the machine. hierfl then finds what is surely its own.",
        ) from None


def build_record_script(record: MachineRecord) -> str:
    """Return a script that writes the record, or deletes a record without federations."""
    content = json.dumps(record.model_dump(), indent=1) if record.federations else ""
    return build_script_call("write_record.sh", get_record_path(), content)
