"""Brings built-in data sets, and with `copy_data` the user's data, to the hosts of trials.

The copies lie among the folders of trials, so data that a host has itself are never changed.
"""

from __future__ import annotations

import hashlib
import tarfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory

from hierfl.config import Config
from hierfl.deploy.ssh.desired_state import FOLDER_HASH, locate_data_root
from hierfl.deploy.ssh.inventory import InventoryHost
from hierfl.deploy.ssh.trials.data_snapshot import DataEntry, record_data_entry
from hierfl.deploy.ssh.trials.data_sources import (
    DataSources,
    has_builtin_data,
    list_copied_paths,
    raise_read_error,
    select_data_sources,
)
from hierfl.deploy.ssh.trials.layout import FOLDER_SUFFIX
from hierfl.deploy.ssh.trials.machine import TrialMachine
from hierfl.deploy.ssh.units import list_host_units
from hierfl.learning.runtime import dataset_sources
from hierfl.shipping.file_rules import FileRules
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
        # By host, and then by data set and by folder.
        self._has_dataset = defaultdict[str, dict[tuple[str | None, Path | None], bool]](dict)
        self._copied = defaultdict[str, dict[str, frozenset[Path]]](dict)
        self._entries: dict[Path, list[DataEntry]] = {}  # by a path of `DataSources`
        self._checked_paths = set[tuple[str, Path]]()  # with the host that may get it
        self._record_entry = cache(record_data_entry)

    def forget_host(self, host: InventoryHost) -> None:
        """Forget which data a host has."""
        self._has_dataset.pop(host.name, None)
        self._copied.pop(host.name, None)

    def inspect_host(self, config: Config, machine: TrialMachine) -> None:
        """Find out whether a host has a trial's built-in data set where its nodes look for it."""
        host = machine.host
        source = dataset_sources.DATASET_SOURCES.get(config.data.dataset.name or "")
        key = (config.data.dataset.name, config.data.root)
        if not (source and has_builtin_data(config)) or key in self._has_dataset[host.name]:
            return
        root = locate_data_root(config, host)
        usual = [Path(host.paths.data), Path(host.paths.cache, "hierfl/data")]
        folders = [root] if root else []
        for parent in [root] if root else [*usual, dataset_sources.SYSTEM_DATASETS_FOLDER]:
            folders += [parent / source.name, source.get_torchvision_folder(parent)]
        files = dataset_sources.IDX_STEMS if source.is_idx else _CIFAR_FILES
        self._has_dataset[host.name][key] = machine.has_files(
            files, [folder.as_posix() for folder in folders]
        )

    def select_sources(self, config: Config, host: InventoryHost) -> DataSources | None:
        """Return what a host gets for a trial, if anything; a built-in data set is downloaded.

        Raises:
            HierflError: if the data are missing, or `copy_data` does not suit them.
        """
        units = list_host_units(config, host)
        nodes = [node for unit in units if unit.role != "edge" for node in unit.identities]
        is_builtin = has_builtin_data(config)
        if not nodes or not (is_builtin or host.copy_data):
            return None
        if is_builtin:
            sources = self._find_builtin_sources(config, host)
        else:
            sources = select_data_sources(config, nodes, self._warn)
        rules = FileRules.from_config(config, self._private)
        try:
            for path in sorted(sources.paths if sources else ()):
                if (host.name, path) in self._checked_paths:
                    continue
                found = [path]
                if not is_builtin:
                    found = list_copied_paths(rules, path, nodes, self._warn)
                self._checked_paths.add((host.name, path))
                if path not in self._entries:
                    self._entries[path] = [*map(self._record_entry, found)]
        except OSError as error:
            raise_read_error(error)
        return sources

    def _find_builtin_sources(self, config: Config, host: InventoryHost) -> DataSources | None:
        name = config.data.dataset.name or ""
        source = dataset_sources.DATASET_SOURCES.get(name)
        if source is None or self._has_dataset[host.name][name, config.data.root]:
            return None
        folder = dataset_sources.find_dataset_folder(source, config.data.root)
        if folder is None:
            from hierfl.learning.data.download import download_dataset

            folder = download_dataset(name, None, self._report)
        folder = folder.absolute()
        return DataSources(folder, "", frozenset(source.list_files(folder)))

    def is_copied(self, host: InventoryHost, sources: DataSources) -> bool:
        """Return whether this command has brought these data to a host."""
        copied = self._copied[host.name].get(_locate_copy(host, sources))
        return copied is not None and sources.paths <= copied

    def copy_to_host(self, machine: TrialMachine, sources: DataSources) -> None:
        """Make a host's copy equal to the data as this command first found them.

        Only what differs is sent, and the data of the command's earlier trials stay.

        Raises:
            HierflError: if a file has changed, or cannot be read here or written there.
        """
        host = machine.host
        folder = _locate_copy(host, sources)
        paths = sources.paths.union(self._copied[host.name].get(folder, ()))
        entries = {
            entry.path.relative_to(sources.base).as_posix(): entry
            for path in sorted(paths)
            for entry in self._entries[path]
        }
        are_folders = {name: entry.is_folder for name, entry in entries.items()}
        for path in paths:
            are_folders |= {up.as_posix(): True for up in path.relative_to(sources.base).parents}
        present = machine.hash_files(folder)
        stale = [
            name for name in present if are_folders.get(name) != (present[name] == FOLDER_HASH)
        ]
        if stale:
            machine.write_data(folder, bytes(tarfile.RECORDSIZE), stale)
        changed = {
            name: entry for name, entry in entries.items() if present.get(name) != entry.digest
        }
        try:
            self._send_entries(machine, folder, changed)
        except OSError as error:
            raise_read_error(error)
        self._copied[host.name][folder] = paths

    def _send_entries(
        self, machine: TrialMachine, folder: str, entries: Mapping[str, DataEntry]
    ) -> None:
        left_files = sum(not entry.is_folder for entry in entries.values())
        left_bytes = sum(entry.size for entry in entries.values())
        with TemporaryDirectory() as temporary:
            archive = Path(temporary, "data.tar")
            for batch in _iter_batches(entries):
                left = f"{format_count(left_files, 'file')}, {format_bytes(left_bytes)}"
                self._report(f"{machine.host.name}: copying data: {left} to go")
                with tarfile.open(archive, "w", format=tarfile.GNU_FORMAT) as tar:
                    for name in batch:
                        entries[name].add_to_archive(tar, name)
                        left_files -= not entries[name].is_folder
                        left_bytes -= entries[name].size
                machine.write_data(folder, archive)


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


def _iter_batches(entries: Mapping[str, DataEntry]) -> Iterator[list[str]]:
    """Yield the names of the entries of each archive."""
    batch = []
    size = 0
    for name, entry in entries.items():
        batch.append(name)
        size += entry.size + tarfile.BLOCKSIZE
        if size >= ARCHIVE_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
