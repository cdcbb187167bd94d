"""Finds the paths that a topology names as its nodes' data, for `project_files`."""

from __future__ import annotations

import glob
import os
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from hierfl.config.node_config import AppNodeConfigs
from hierfl.config.schema import Config
from hierfl.config.tree import CLOUD


@dataclass(frozen=True)
class DataOwners:
    """The nodes whose data a file or folder is.

    Attributes:
        nodes: the devices that read it, and the cloud if it does.
        is_read_from_code: whether they may look for it in their copy of the code.
    """

    nodes: frozenset[str]
    is_read_from_code: bool = True


def find_data_owners(config: Config, code: Collection[Path] = ()) -> dict[Path, DataOwners]:
    """Return the owners of `data.root`, or of the paths in `app.node_config`, by resolved path.

    Args:
        config: the topology.
        code: resolved modules and packages. In a `data.root` that has one of them, only the files
            that the reader names are data.

    Raises:
        ConfigError: if `app.node_config` is wrong.
    """
    if config.app is not None:
        return _find_app_data_owners(config, config.app.path.expanduser().resolve())
    nodes_by_root = defaultdict[Path, set[str]](set)
    for node in (CLOUD, *config.tree.devices):
        nodes_by_root[config.data_root(node) or config.folder or Path()].add(node)
    owners = {}
    for written, nodes in nodes_by_root.items():
        root = written.resolve()
        is_mixed = config.data.root is None or any(path.is_relative_to(root) for path in code)
        for path in _iter_reader_paths(config, root) if is_mixed else [root]:
            others = owners[path].nodes if path in owners else frozenset[str]()
            owners[path] = DataOwners(others | nodes)
    return owners


def _iter_reader_paths(config: Config, root: Path) -> Iterator[Path]:
    """Yield the files and folders below `root` that the keys of a reader name."""
    if config.data.dataset.name is not None:
        return
    settings = dict(config.data.dataset.reader[1])
    for value in (settings.get(key) for key in ("files", "folder", "test")):
        for pattern in value if isinstance(value, list | tuple) else [value]:
            if isinstance(pattern, str):
                names = glob.glob(pattern, root_dir=root, recursive=True)
                yield from ((root / name).resolve() for name in names)


def _find_app_data_owners(config: Config, app: Path) -> dict[Path, DataOwners]:
    """Return the owners of the paths that the node configs name, but not those of all devices."""
    configs = AppNodeConfigs(config)
    devices = config.tree.devices
    project = (config.folder or Path()).resolve()
    nodes_by_path = defaultdict[Path, set[str]](set)
    read_from_code = set()
    for node in (CLOUD, *devices):
        for text in configs.select_texts(node).values():
            # Only the app knows where a relative path starts, so each possible start counts.
            for start in {Path.cwd(), project, app, app.parent}:
                if not os.path.exists(named := start / os.path.expanduser(text)):
                    continue
                if app.is_relative_to(path := named.resolve()):
                    continue
                nodes_by_path[path].add(node)
                # From the topology's folder, a device's path leads to its host's own data.
                is_from_app = start == app.parent or start == app != project
                if not os.path.isabs(text) and (is_from_app or node == CLOUD):
                    read_from_code.add(path)
    return {
        path: DataOwners(frozenset(nodes), path in read_from_code)
        for path, nodes in nodes_by_path.items()
        if len(devices) == 1 or not nodes.issuperset(devices)
    }
