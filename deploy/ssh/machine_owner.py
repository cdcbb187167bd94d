"""The one check of whose federation a machine has, which precedes every action on that machine."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hierfl.config.yaml_dialect import format_inline_value
from hierfl.deploy.ssh.federation_identity import (
    FederationIdentity,
    identify_stored_authority,
    identify_topology,
    parse_stored_topology,
)
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.machine_record import (
    FederationResults,
    MachineRecord,
    get_record_path,
    parse_machine_record,
)
from hierfl.deploy.ssh.scripts import build_script_call, group_lines
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.deploy.ssh.units import UNIT_ROLES, get_unit_file_path
from hierfl.errors import RunFailed
from hierfl.migrate.machines import get_installing_release
from hierfl.quoting import format_shell_command

SAME_FEDERATION_ADVICE = (
    "If it is yours, put its ca.crt into `security.certs`, or use the folder that installed it.\n"
    "After a new CA, another folder without TLS, or several changes, install with --apply --adopt."
)


@dataclass(frozen=True)
class MachineOwner:
    """Whose federation a machine has.

    Attributes:
        record: the machine's record; None if it has none.
        config: the `paths.config` of the installed units; without units, that of the hosts file.
        topology: the text of the topology in that folder; "": there is none.
        installed: the federation whose units the machine has; None: it has none.
        unit_files: the paths of the unit files that exist.
        started_units: the names of the units that `--apply` has started.
        runs_folder: the run folder of the cloud's unit; "": there is none.
        users: the users of the units.
    """

    record: MachineRecord | None
    config: str
    topology: str
    installed: FederationIdentity | None
    unit_files: Sequence[str]
    started_units: Sequence[str]
    runs_folder: str
    users: Sequence[str]

    @classmethod
    def from_lines(cls, lines: Mapping[str, Sequence[str]]) -> MachineOwner:
        """Return the owner, given the grouped lines of print_owner.sh.

        Raises:
            HierflError: if the record cannot be read.
        """

        def decode(kind: str) -> bytes:
            return base64.b64decode("".join(lines[kind]))

        record = parse_machine_record(decode("record")) if lines["record"] else None
        topology = decode("topology").decode(errors="replace")
        installed = None
        if lines["unit_file"] or lines["started_unit"]:
            recorded = record.federations[-1].identity if record and record.federations else None
            installed = _identify_installed_files(topology, decode("authority"), recorded)
        config = "".join(lines["config"])
        runs = "".join(lines["unit_runs"][:1])
        units = (lines["unit_file"], lines["started_unit"])
        return cls(record, config, topology, installed, *units, runs, lines["unit_user"])

    @property
    def federations(self) -> list[FederationResults]:
        """The federations in the record, the last one to be installed last."""
        return self.record.federations if self.record else []

    @property
    def release(self) -> str | None:
        """The release of hierfl that has installed the units; None if that is not known."""
        topology = parse_stored_topology(self.topology)
        if self.installed is None or "name" not in topology:
            return None
        return get_installing_release(topology)

    @property
    def is_recorded(self) -> bool:
        """Whether the record has the installed federation as it is."""
        return any(last.identity == self.installed for last in self.federations[-1:])

    @property
    def last_user(self) -> FederationIdentity | None:
        """The federation that is installed, or else the one that was installed last."""
        return self.installed or next((last.identity for last in self.federations[-1:]), None)

    def is_last_user(self, identity: FederationIdentity) -> bool:
        """Return False if `last_user` is another federation."""
        return (self.last_user or identity).is_same(identity)

    def find_last_run(self, identity: FederationIdentity) -> str | None:
        """Return the run folder that a federation has used last; None if the record has none."""
        own = self.record.find_results(identity) if self.record else []
        runs = [folder for results in own for folder in results.runs]
        return next(reversed(runs), None)

    def list_foreign_paths(self, identity: FederationIdentity) -> set[str]:
        """Return the run folders and the STATE/nodes/NAME that the record gives only to others."""
        own = set[str]()
        foreign = set[str]()
        for results in self.federations:
            paths = own if results.identity.is_same(identity) else foreign
            paths.update(results.runs, results.nodes)
        return foreign - own

    def check_federation(
        self, identity: FederationIdentity, host: InventoryHost, may_rename: bool = False
    ) -> None:
        """Raise RunFailed unless the machine has no units, or those of this federation.

        Args:
            identity: the federation that is to act on the machine.
            host: the machine in that federation's hosts file.
            may_rename: whether the action gives the federation a new name, as `--apply` does.
        """
        installed = self.installed or identity
        if installed.name != identity.name and not may_rename:
            option = format_shell_command("--set", f"name={format_inline_value(installed.name)}")
            raise RunFailed(
                f"this machine has the federation {installed.name}, not {identity.name}",
                f"Give the topology of {installed.name}. If you have renamed it, add {option}",
            )
        if not installed.is_same(identity):
            traits = installed.list_differences(identity)
            if traits[-1] == "project folder" and not installed.origin:
                traits[-1] = "perhaps its project folder, which is not on record"
            raise RunFailed(
                f"this machine has nodes of another federation, {installed.name}, which differs "
                f"in its {' and '.join(traits)}",
                "A machine runs one federation at a time, so its owner must remove that one first."
                f"\n{SAME_FEDERATION_ADVICE}",
            )
        self.check_config_folder(host)

    def check_config_folder(self, host: InventoryHost) -> None:
        """Raise RunFailed if the machine's units use another `paths.config` than the hosts file."""
        if self.config != host.paths.config:
            raise RunFailed(
                f"this machine has the units of a deployment in {self.config}",
                "A machine can have one deployment. To look after that one or remove it, give "
                f"this host\n`paths: {{config: {self.config}}}`.",
            )


def _identify_installed_files(
    topology: str, certificate: bytes, recorded: FederationIdentity | None
) -> FederationIdentity | None:
    """Return the federation of a machine's units.

    The files have the last word, since they are what the nodes run, and the record is ahead of them
    after an interrupted `--apply`. Only the record knows the origin.
    """
    found = identify_topology(topology)
    if found is None:
        return recorded
    authority = identify_stored_authority(topology, certificate)
    found = found.model_copy(update={"authority": authority})
    with_origin = found.model_copy(update={"origin": recorded.origin if recorded else ""})
    return with_origin if recorded and recorded.is_same(with_origin) else found


def list_owner_arguments(host: InventoryHost) -> list[str]:
    """Return the arguments of print_owner.sh."""
    return [host.paths.config, get_record_path(), " ".join(map(get_unit_file_path, UNIT_ROLES))]


def read_machine_owner(remote: RemoteShell, host: InventoryHost) -> MachineOwner:
    """Ask a machine whose federation it has.

    Raises:
        HierflError: if the machine cannot be reached, or its record cannot be read.
    """
    script = build_script_call("print_owner.sh", *list_owner_arguments(host))
    return MachineOwner.from_lines(group_lines(remote.read_output(script)))
