"""Brings built-in data sets, and with `copy_data` the user's data, to the hosts of trials.

The copies lie among the folders of trials, so data that a host has itself are never changed.
"""

from __future__ import annotations

import hashlib
import tarfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory

from hierfl.config import Config
from hierfl.deploy.ssh.desired_state import locate_data_root
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.trials.data_sources import (
    DataSources,
    has_builtin_data,
    raise_read_error,
    select_data_sources,
)
from hierfl.deploy.ssh.trials.layout import FOLDER_SUFFIX
from hierfl.deploy.ssh.trials.machine import TrialMachine
from hierfl.deploy.ssh.units import list_host_units
from hierfl.learning.runtime import dataset_sources
from hierfl.units import format_bytes, format_count

ARCHIVE_BYTES = 16 << 20
"""An archive is sent when it has this size, so that a lost connection repeats little."""

_CIFAR_FILES = ("cifar-10-batches-py/data_batch_5", "cifar-10-batches-py/test_batch")


class TrialData:
    """Copies data once for a command. Call `inspect_host`, `select_sources`, then `copy_to_host`.

    Args:
        private: files and folders that must not leave this machine.
        report: gets lines on the progress.
        warn: gets warnings.
    """

    def __init__(
        self, private: Sequence[Path], report: Callable[[str], None], warn: Callable[[str], None]
    ) -> None:
        self._private = private
        self._report = report
        self._warn = warn
        self._has_dataset: dict[tuple[str, str | None, Path | None], bool] = {}
        self._copied: dict[tuple[str, str], frozenset[Path]] = {}  # by host and folder
        self._hashes: dict[Path, str] = {}

    def inspect_host(self, config: Config, machine: TrialMachine) -> None:
        """Find out whether a host has a trial's built-in data set where its nodes look for it."""
        host = machine.host
        source = dataset_sources.DATASET_SOURCES.get(config.data.dataset.name or "")
        key = (host.name, config.data.dataset.name, config.data.root)
        if not (source and has_builtin_data(config)) or key in self._has_dataset:
            return
        root = locate_data_root(config, host)
        usual = [Path(host.paths.data), Path(host.paths.cache, "hierfl/data")]
        folders = [root] if root else []
        for parent in [root] if root else [*usual, dataset_sources.SYSTEM_DATASETS_FOLDER]:
            folders += [parent / source.name, source.get_torchvision_folder(parent)]
        files = dataset_sources.IDX_STEMS if source.is_idx else _CIFAR_FILES
        self._has_dataset[key] = machine.has_files(files, [one.as_posix() for one in folders])

    def select_sources(self, config: Config, host: InventoryHost) -> DataSources | None:
        """Return what a host gets for a trial, if anything; a built-in data set is downloaded.

        Raises:
            HierflError: if the data are missing, or `copy_data` does not suit them.
        """
        units = list_host_units(config, host)
        nodes = [node for unit in units if unit.role != "edge" for node in unit.identities]
        name = config.data.dataset.name or ""
        if not nodes:
            return None
        if not has_builtin_data(config):
            if not host.copy_data:
                return None
            private = [*self._private, *filter(None, [config.security.certs])]
            return select_data_sources(config, nodes, private, self._warn)
        source = dataset_sources.DATASET_SOURCES.get(name)
        if source is None or self._has_dataset[host.name, name, config.data.root]:
            return None
        folder = dataset_sources.find_dataset_folder(source, config.data.root)
        if folder is None:
            from hierfl.learning.data.download import download_dataset

            folder = download_dataset(name, None, self._report)
        folder = folder.absolute()
        return DataSources(folder, "", frozenset(source.list_files(folder)))

    def is_copied(self, host: InventoryHost, sources: DataSources) -> bool:
        """Return whether this command has brought these data to a host."""
        copied = self._copied.get((host.name, _locate_copy(host, sources)))
        return copied is not None and sources.paths <= copied

    def copy_to_host(self, machine: TrialMachine, sources: DataSources) -> None:
        """Make a host's copy equal to the data here, by sending the files that differ.

        What this command has copied before stays as it is, so that all trials have the same data.

        Raises:
            HierflError: if a file cannot be read here or written there.
        """
        host = machine.host
        folder = _locate_copy(host, sources)
        earlier = self._copied.get((host.name, folder), frozenset())
        files = DataSources(sources.base, sources.root, sources.paths - earlier).list_files()
        present = machine.hash_files(folder)
        stale = [
            name
            for name in present.keys() - files.keys()
            if earlier.isdisjoint([sources.base / name, *(sources.base / name).parents])
        ]
        if stale:
            machine.write_data(folder, bytes(tarfile.RECORDSIZE), stale)
        try:
            changed = {
                name: file
                for name, file in sorted(files.items())
                if name not in present or present[name] != self._hash_file(file)
            }
            self._send_files(machine, folder, changed)
        except OSError as error:
            raise_read_error(error)
        self._copied[host.name, folder] = earlier | sources.paths

    def _send_files(self, machine: TrialMachine, folder: str, files: Mapping[str, Path]) -> None:
        left_files = len(files)
        left_bytes = sum(file.stat().st_size for file in files.values())
        with TemporaryDirectory() as temporary:
            archive = Path(temporary, "data.tar")
            for batch in _iter_batches(files):
                left = f"{format_count(left_files, 'file')}, {format_bytes(left_bytes)}"
                self._report(f"{machine.host.name}: copying data: {left} to go")
                with tarfile.open(archive, "w", format=tarfile.GNU_FORMAT, dereference=True) as tar:
                    for name in batch:
                        tar.add(files[name], name, filter=_give_to_root)
                    left_bytes -= sum(member.size for member in tar.getmembers())
                left_files -= len(batch)
                machine.write_data(folder, archive)

    def _hash_file(self, file: Path) -> str:
        if file not in self._hashes:
            with file.open("rb") as content:
                self._hashes[file] = hashlib.file_digest(content, "sha256").hexdigest()
        return self._hashes[file]


def point_to_copy(host: InventoryHost, sources: DataSources | None) -> InventoryHost:
    """Return a host whose nodes read the copy of `sources`, if there are any."""
    if sources is None:
        return host
    root = PurePosixPath(_locate_copy(host, sources), sources.root)
    return host.model_copy(update={"data": str(root)})


def _locate_copy(host: InventoryHost, sources: DataSources) -> str:
    """Return the host's folder for `sources.base`; each `data.root` has its own."""
    name = hashlib.sha256(bytes(sources.base / sources.root)).hexdigest()[:12]
    return f"{host.paths.state}{FOLDER_SUFFIX}/copied-data/{name}"


def _iter_batches(files: Mapping[str, Path]) -> Iterator[list[str]]:
    """Yield the names of the files of each archive."""
    batch = []
    size = 0
    for name, file in files.items():
        batch.append(name)
        size += file.stat().st_size + tarfile.BLOCKSIZE
        if size >= ARCHIVE_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _give_to_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.mode = 0o644
    member.uname = "root"
    member.gname = "root"
    return member
