"""Writes the files that a host lacks, and removes hierfl's own files that it no longer needs."""

from __future__ import annotations

import shlex
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from pathlib import PurePosixPath

from hierfl.deploy.ssh.claims import ClaimedPaths
from hierfl.deploy.ssh.desired_state import DesiredHostState, pack_tar_archive
from hierfl.deploy.ssh.host_facts import HostFacts
from hierfl.deploy.ssh.machine_contents import MachineContents
from hierfl.deploy.ssh.ssh import RemoteShell

LARGE_TRANSFER_BYTES = 32 << 20
_LARGE_TRANSFERS = threading.Semaphore(2)
"""Limits the number of large archives, as with an encoder, that are in memory at once."""


class FileChanges:
    """The changes to a host's files that `--apply` makes in one ssh command.

    Args:
        desired: the host's desired state.
        current: the host's state.
        contents: what is hierfl's own on the host.
        claimed: how the desired paths are treated.

    Attributes:
        removed_paths: hierfl's files that are no longer needed, and then the folders that they
            leave empty.
    """

    def __init__(
        self,
        desired: DesiredHostState,
        current: HostFacts,
        contents: MachineContents,
        claimed: ClaimedPaths,
    ) -> None:
        self._desired = desired
        self._current = current
        self._node_folders = claimed.node_folders
        self._entries = [
            entry
            for entry in desired.entries
            if current.entries.get(entry.path) != entry.format_state()
            and entry.path not in claimed.borrowed
        ]
        wanted_units = {unit.name for unit in desired.units}
        self._obsolete_units = [*sorted(current.unit_fingerprints.keys() - wanted_units)]
        wanted = {*(entry.path for entry in desired.entries), *desired.host_only_keys}
        own_files = sorted({*contents.list_own_files(), *current.stray_unit_files})
        self._unwanted_files = [
            path
            for path in own_files
            if path not in wanted and not path.startswith(desired.kept_folders)
        ]
        self._empty_folders = self._list_empty_folders(contents, wanted)
        self.removed_paths = [*self._unwanted_files, *self._empty_folders]

    def _list_empty_folders(self, contents: MachineContents, wanted: set[str]) -> list[str]:
        """Return hierfl's folders in `paths.config` that become empty, the deepest first."""
        paths = self._desired.host.paths
        gone = {*self._unwanted_files}
        gone |= {f"{paths.started_units_folder}/{unit}" for unit in self._obsolete_units}
        folders = []
        for folder in contents.list_own_folders():
            is_unwanted = folder not in wanted and PurePosixPath(folder).is_relative_to(
                paths.config
            )
            if is_unwanted and gone.issuperset(contents.listing.list_children(folder)):
                gone.add(folder)
                folders.append(folder)
        return folders

    def carry_out(
        self, remote: RemoteShell, first_commands: Sequence[str], report: Callable[[str], None]
    ) -> bool:
        """Run the given commands, make the changes and report them; return whether any ran.

        Raises:
            RunFailed: if the host cannot be reached, or a command fails.
        """
        script = [*first_commands, *self._iter_commands()]
        if not script:
            return False
        files = [entry for entry in self._entries if entry.content is not None]
        is_large = sum(len(entry.content or b"") for entry in files) > LARGE_TRANSFER_BYTES
        with _LARGE_TRANSFERS if is_large else nullcontext():
            remote.run_as_root("\n".join(script), pack_tar_archive(files))
        for entry in self._entries:
            report(
                f"{entry.path} {'changed' if entry.path in self._current.entries else 'created'}"
            )
        for folder in self._node_folders:
            report(f"{folder} created")
        for unit in self._obsolete_units:
            report(f"{unit} stopped: it no longer belongs to this host")
        for path in self._unwanted_files:
            report(f"{path} removed")
        return True

    def _iter_commands(self) -> Iterator[str]:
        host = self._desired.host
        for unit in map(shlex.quote, self._obsolete_units):  # names of files on the host
            yield f"systemctl disable --now {unit}.service"
            yield f"rm {host.paths.started_units_folder}/{unit}"
        # Before the writing, since a file may take the place of a folder.
        yield from (f"rm -f {shlex.quote(path)}" for path in self._unwanted_files)
        for folder in self._empty_folders:
            yield f"rmdir --ignore-fail-on-non-empty {shlex.quote(folder)}"
        for entry in self._entries:
            if entry.content is None:
                folder = shlex.quote(entry.path)
                yield f"install -d -m {entry.mode:o} -o {entry.owner} -g root {folder}"
        for folder in self._node_folders:
            yield f"install -d -m 700 -o {host.user} -g root {folder}"
        if any(entry.content is not None for entry in self._entries):
            yield "tar -xpf - -C /"
