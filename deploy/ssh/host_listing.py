"""Lists what a host has in hierfl's folders, and finds a federation's results among it."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath
from posixpath import basename, dirname

from hierfl.deploy.ssh.inventory import HostPaths
from hierfl.deploy.ssh.machine_record import FederationResults, MachineRecord
from hierfl.deploy.ssh.scripts import build_script_call
from hierfl.deploy.ssh.ssh import RemoteShell
from hierfl.file_names import NODE_FILE_PATTERN, RUN_ID_PATTERN

_ANY_DEPTH = 99
_SET_ASIDE_PATTERN = re.compile(r"\.earlier-[0-9]+\Z")


@dataclass(frozen=True)
class ListedPath:
    """A path on a host, as `find` sees it without following a link.

    Attributes:
        kind: `f` for a file, `d` for a folder, `l` for a link, or another letter of `find`.
        mode: the permission bits.
        owner: the name of the path's user.
        group: the name of the path's group.
        changed_at: when its content was last changed, in seconds since 1970.
    """

    kind: str
    mode: int
    owner: str
    group: str
    changed_at: float


class HostListing:
    """The paths in hierfl's folders on a host, which the constructor reads with one ssh command.

    Args:
        remote: the host's shell.
        paths: the folders of the hosts file.
        record: the host's record, whose paths are listed too, wherever they are.
        further: more single paths to list.

    Attributes:
        paths: each path that exists.

    Raises:
        RunFailed: if the host cannot be reached.
    """

    def __init__(
        self,
        remote: RemoteShell,
        paths: HostPaths,
        record: MachineRecord,
        further: Iterable[str] = (),
    ) -> None:
        depths = dict.fromkeys((paths.certs, paths.code, paths.started_units_folder), _ANY_DEPTH)
        depths |= {paths.config: 1, paths.runs: 1, paths.nodes: 2, paths.work: 2}
        for results in record.federations:
            depths |= dict.fromkeys(map(dirname, results.runs), 1)
            depths |= dict.fromkeys(map(dirname, (*results.nodes, *results.work)), 2)
        roots = [*depths, paths.cache, paths.data]
        roots += [paths.package_constraints_file, paths.package_stamp_file]
        # With the dot, a state folder that is a link is followed.
        singles = {f"{paths.state}/.", *roots, *further, *record.files, *record.folders}
        singles |= {str(parent) for root in roots for parent in PurePosixPath(root).parents}
        script = build_script_call(
            "list_paths.sh", *(word for folder in depths for word in (depths[folder], folder))
        )
        self.paths: dict[str, ListedPath] = {}
        for line in remote.read_output(script, encode_paths(singles)).split("\0")[:-1]:
            kind, mode, owner, group, time, path = line.split(":", 5)
            self.paths[path] = ListedPath(kind, int(mode, 8), owner, group, float(time))
        self._children = defaultdict[str, list[str]](list)
        for path in sorted(self.paths.keys() - {"/"}):
            self._children[dirname(path)].append(path)

    def is_folder(self, path: str) -> bool:
        """Return whether a path is a folder, and not a link to one."""
        return path in self.paths and self.paths[path].kind == "d"

    def list_children(self, folder: str) -> list[str]:
        """Return the listed paths directly in a folder, sorted."""
        return self._children.get(folder, [])

    def list_runs(self, results: FederationResults) -> list[str]:
        """Return a federation's run folders that exist, with those that were set aside."""
        recorded = {*results.runs}
        return [
            path
            for folder in dict.fromkeys(map(dirname, results.runs))
            for path in self.list_children(folder)
            if _SET_ASIDE_PATTERN.sub("", path) in recorded
        ]

    def list_node_files(self, nodes: Iterable[str]) -> list[str]:
        """Return what nodes have written, given as in `FederationResults.nodes`; no ledgers."""
        recorded = {*nodes}
        files = (
            path
            for folder in sorted({*map(dirname, recorded)})
            for path, node in self._iter_node_files(folder)
            if f"{folder}/{node}" in recorded
        )
        return [*dict.fromkeys(files)]

    def list_node_writers(self, folder: str) -> set[str]:
        """Return the names of the nodes that may have written to a state folder."""
        return {node for _, node in self._iter_node_files(folder)}

    def _iter_node_files(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield each path in a state folder with each name of a node that may have written it."""
        for path in self.list_children(folder):
            is_run = RUN_ID_PATTERN.fullmatch(basename(path)) is not None
            for file in self.list_children(path) if is_run else [path]:
                name = basename(file)
                for dot in re.finditer(r"\.", name):  # a node's name may have dots too
                    if is_run or NODE_FILE_PATTERN.fullmatch(name, dot.end()):
                        yield file, name[: dot.start()]

    def list_results(self, results: FederationResults) -> list[str]:
        """Return a federation's run folders, nodes' files and working folders that exist."""
        work = [folder for folder in results.work if folder in self.paths]
        return [*self.list_runs(results), *self.list_node_files(results.nodes), *work]


def encode_paths(paths: Iterable[str]) -> bytes:
    """Return paths as the input of `xargs -0` or `tar --null`."""
    return "".join(f"{path}\0" for path in paths).encode(errors="surrogateescape")
