"""Lists the run folders and model folders on a host, and copies files of them to this machine."""

from __future__ import annotations

import tarfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path, PurePosixPath
from tempfile import TemporaryFile
from typing import IO

from hierfl.deploy.ssh.host_listing import encode_paths
from hierfl.deploy.ssh.scripts import build_script_call
from hierfl.deploy.ssh.sent_paths import is_inside_folder
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.errors import RunFailed


@dataclass(frozen=True)
class RemoteFolder:
    """A folder of results on a host.

    Attributes:
        kind: `run`, `model` for a node's model, or `app` for the files of a ServerApp.
        path: the folder on the host.
        stamps: "SIZE TIME" of each file, by its path in the folder; a changed file has another
            stamp.
    """

    kind: str
    path: PurePosixPath
    stamps: dict[str, str] = field(default_factory=dict)

    def get_time(self, name: str) -> float:
        """Return when a file was written, in seconds since 1970."""
        return float(self.stamps[name].split()[1])


def list_remote_results(
    remote: RemoteShell, runs: Sequence[str], models: Sequence[str], work: str, app_name: str
) -> list[RemoteFolder]:
    """Return the files in some folders of a host, with an entry for each of repeated runs.

    Checkpoints, the page's token, hidden files and links are left out, and so is an app's `data`.

    Args:
        remote: the host's shell.
        runs: the cloud's run folders.
        models: the nodes' model folders.
        work: the working folder of a ServerApp; "": there is none.
        app_name: the name of the link to the app in `work`.

    Raises:
        RunFailed: if the host cannot be reached.
    """
    pairs = [*(("runs", folder) for folder in runs), *(("model", folder) for folder in models)]
    script = build_script_call("list_results.sh", work, app_name, *chain.from_iterable(pairs))
    folders: list[RemoteFolder] = []
    for record in remote.read_output(script).split("\0")[:-1]:
        kind, _, rest = record.partition(" ")
        if kind == "file":
            size, time, name = rest.split(" ", 2)
            if is_inside_folder(name):
                folders[-1].stamps[name] = f"{size} {time}"
        else:
            folders.append(RemoteFolder(kind, PurePosixPath(rest)))
    return folders


def download_files(
    remote: RemoteShell,
    writers: Mapping[PurePosixPath, Callable[[IO[bytes]], None]],
    scratch: Path,
) -> None:
    """Copy files of a host in one archive, and pass each one's content to its writer, in order.

    Args:
        remote: the host's shell.
        writers: the function that stores each file, by the file's absolute path on the host.
        scratch: the folder in which the archive waits until it is complete.

    Raises:
        RunFailed: if the connection is lost, or the host cannot read a file.
        OSError: if this machine's disk is full.
    """
    by_member = {str(path.relative_to("/")): writer for path, writer in writers.items()}
    names = encode_paths(by_member)
    # With the code 1, tar says that a file has grown meanwhile, as the metrics of a run do.
    # Such a file has another stamp by now, so the next fetch copies it again.
    script = "tar --null --hard-dereference -C / -T - -cf - || [ $? = 1 ]"
    with TemporaryFile(dir=scratch) as archive:

        def restart(_: object) -> None:
            archive.seek(0)
            archive.truncate()

        remote.run_as_root(script, names, archive.write, restart)
        archive.seek(0)
        try:
            with tarfile.open(fileobj=archive, mode="r:", encoding="utf-8") as members:
                for member in members:
                    content = members.extractfile(member) if member.isfile() else None
                    if content is not None and member.name in by_member:
                        by_member[member.name](content)
        except tarfile.TarError as error:
            raise RunFailed(f"the files that it has sent are damaged: {error}") from None
