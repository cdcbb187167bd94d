"""Gives what a federation's nodes have written to the changed `user` of their host."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path
from posixpath import dirname

from hierfl.deploy.ssh.desired_state import DesiredHostState
from hierfl.deploy.ssh.machine_contents import MachineContents
from hierfl.file_names import NodeFiles


def iter_chown_commands(desired: DesiredHostState, contents: MachineContents) -> Iterator[str]:
    """Yield the commands that give the nodes' files to the desired user, if they have another.

    Other files in the state folder, which may be a whole disk, keep their owners.
    """
    host = desired.host
    paths = host.paths
    listing = contents.listing
    own_folders = {*contents.list_own_folders()}
    node_files = listing.list_node_files(contents.own.nodes)
    ledgers = [NodeFiles(Path(), name).privacy_ledger.name for name in desired.state_writers]
    trees = [*listing.list_results(contents.own), *own_folders & {paths.cache}]
    trees += [f"{paths.nodes}/{name}" for name in ledgers]
    folders = {*map(dirname, node_files)} - {paths.nodes}
    folders |= own_folders & {paths.nodes, paths.runs, paths.work}
    for path in (*trees, *sorted(folders)):
        owner = listing.paths[path].owner if path in listing.paths else host.user
        if owner != host.user and owner in contents.record.users:
            options = ["-h"] if path in folders else ["-hR", f"--from={owner}"]
            yield shlex.join(["chown", *options, host.user, path])
