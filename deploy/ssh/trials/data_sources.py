"""Selects the user's data that a host with `copy_data` gets: only the data of its own nodes."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from hierfl.config import CLOUD, Config
from hierfl.config.node_config import AppNodeConfigs
from hierfl.errors import ConfigError, DataError
from hierfl.learning.runtime.dataset_sources import BUILTIN_DATASET_FACTS
from hierfl.shipping.data_files import list_data_files
from hierfl.shipping.file_routes import FileReason
from hierfl.shipping.file_rules import FileRules
from hierfl.units import join_names

APP_DATA_FOLDER = "data"
"""The relative path that leads a Flower app's nodes to their host's data."""

_PLACEHOLDER_PATTERN = re.compile(r"\{(name|edge|role)\}")


@dataclass(frozen=True)
class DataSources:
    """The data of one host on this machine.

    Attributes:
        base: the folder that a folder on the host stands for.
        root: `data.root` relative to `base`, with its placeholders.
        paths: the files and folders below `base` that are copied.
    """

    base: Path
    root: str
    paths: frozenset[Path]


def raise_read_error(error: OSError) -> NoReturn:
    """Raise the DataError for a file that cannot be copied."""
    raise DataError(f"{error.filename or 'the data'} cannot be copied: {error.strerror}") from None


def has_builtin_data(config: Config) -> bool:
    """Return whether all nodes load the same built-in data set."""
    return (
        config.app is None
        and config.data.dataset.name in BUILTIN_DATASET_FACTS
        and not _PLACEHOLDER_PATTERN.search(str(config.data.root))
    )


def select_data_sources(
    config: Config, nodes: Collection[str], warn: Callable[[str], None]
) -> DataSources:
    """Return the data that some nodes read.

    Args:
        config: the configuration.
        nodes: the devices of one host, and the cloud if it runs there.
        warn: gets a sentence for each path of a Flower app that is not copied, or is shared.

    Raises:
        ConfigError: if data are missing, or cannot be copied without the data of other nodes.
    """
    readers = (CLOUD, *config.tree.devices)
    if config.app is not None:
        base = Path.cwd()
        root = APP_DATA_FOLDER
        configs = AppNodeConfigs(config)
        paths = {node: _list_app_paths(configs.select_texts(node)) for node in readers}
        for node in sorted(nodes):
            for key, text in configs.select_texts(node).items():
                if "/" in text and os.path.exists(text) and not _list_app_paths({key: text}):
                    warn(f"copy_data leaves out app.node_config.{key}, which is not in {root}/")
    else:
        base, root = _split_data_root(config)
        paths = {node: [Path(os.path.abspath(config.data_root(node) or ""))] for node in readers}
        if config.data.is_own and not paths[CLOUD][0].exists():  # it needs no test data
            paths[CLOUD] = []
    own = {path: node for node in sorted(nodes) for path in paths[node]}
    # Of the nodes that share a path, a device is named rather than the cloud.
    others = {path.resolve(): node for node in readers if node not in nodes for path in paths[node]}
    for path, node in own.items():
        other = others.pop(path.resolve(), CLOUD)
        if other == CLOUD:
            continue
        shared = f"{node} shares {path} with {other}, which is not on its host"
        if config.data.is_own:
            problem = f"{shared}, so that host would get the others' data"
            raise ConfigError("copy_data", problem, "Give each device a folder, as in data/{name}.")
        if config.app is not None and path.is_dir():
            warn(f"{shared}; copy_data sends the whole folder")
    for path, node in own.items():
        if not path.exists():
            hint = "If the data are on its host already, remove that host's copy_data."
            raise ConfigError("copy_data", f"{path}, the data of {node}, does not exist", hint)
    return DataSources(base, root, frozenset(own))


def list_copied_paths(
    rules: FileRules, path: Path, nodes: Collection[str], warn: Callable[[str], None]
) -> list[Path]:
    """Return the folders and files of a path with the data of `nodes`; see `list_data_files`.

    A part of the data would give other results than a run here, so only hidden secrets, links
    that lead nowhere and former nodes' data are left out, which `warn` is told.

    Raises:
        ConfigError: if anything else in `path` must not reach the nodes' host.
        OSError: if a folder cannot be read.
    """
    listing = list_data_files(rules, path, nodes)
    harmless = (FileReason.HIDDEN, FileReason.BROKEN_LINK, FileReason.UNOWNED_DATA)
    if foreign := [
        f"{os.path.relpath(entry, path.parent)} ({reason})"
        for entry, reason in listing.withheld.items()
        if entry == path or not (reason in harmless or entry.name.startswith("."))
    ]:
        raise ConfigError(
            "copy_data",
            f"{path} also has keys, settings, runs or other nodes' data: {join_names(foreign)}",
            "Give these data a folder of their own, or remove that host's copy_data. If a file is "
            "not what it looks like, name it in include_files.",
        )
    if left_out := [f"{entry} ({reason})" for entry, reason in listing.withheld.items()]:
        warn(f"copy_data leaves out {join_names(left_out)}")
    return [*listing.folders, *listing.files]


def _list_app_paths(texts: Mapping[str, str]) -> list[Path]:
    """Return the values of a node config that lead into `APP_DATA_FOLDER`, as absolute paths."""
    paths = [Path(os.path.normpath(text)) for text in texts.values()]
    return [path.absolute() for path in paths if path.is_relative_to(APP_DATA_FOLDER)]


def _split_data_root(config: Config) -> tuple[Path, str]:
    """Split `data.root` before its first part with a placeholder, or else before its last part."""
    if config.data.root is None:
        raise ConfigError("copy_data", "needs data.root, the folder of each node's data")
    parts = Path(os.path.abspath(config.data.root)).parts
    first = next((at for at, part in enumerate(parts) if _PLACEHOLDER_PATTERN.search(part)), -1)
    return Path(*parts[:first]), "/".join(parts[first:])
