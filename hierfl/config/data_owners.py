"""Finds the paths that a topology names as its nodes' data, for `project_files`."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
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
        code: resolved modules and packages. In a `data.root` that has one of them, or that all
            nodes share beside them, only the files that the reader names are data.

    Raises:
        ConfigError: if `app.node_config` is wrong.
    """
    if config.app is not None:
        return _find_app_data_owners(config, config.app.path.expanduser().resolve())
    nodes_by_root = defaultdict[Path, set[str]](set)
    for node in (CLOUD, *config.tree.devices):
        nodes_by_root[config.data_root(node) or config.folder or Path()].add(node)
    nodes_by_path = defaultdict[Path, set[str]](set)
    is_common = len(nodes_by_root) == 1
    is_shared = is_common and not config.data.is_own
    for written, nodes in nodes_by_root.items():
        is_named_after_node = CLOUD not in nodes or CLOUD in written.parts
        copies = _iter_copies(written, code) if is_named_after_node else ()
        for root in {written.resolve(), *copies}:
            is_beside = is_shared and any(root.is_relative_to(path.parent) for path in code)
            is_mixed = config.data.root is None or is_beside or _has_code(root, code)
            for path in _iter_reader_paths(config, root, code) if is_mixed else [root]:
                nodes_by_path[path] |= nodes
    # A reader then finds each machine's own files under one path, so those here are not for others.
    is_local = is_common and config.data.is_own and config.data.dataset.name is None
    return {
        path: DataOwners(frozenset(nodes), not is_local) for path, nodes in nodes_by_path.items()
    }


def _has_code(folder: Path, code: Collection[Path]) -> bool:
    return any(path.is_relative_to(folder) for path in code)


def _iter_copies(root: Path, code: Collection[Path]) -> Iterator[Path]:
    """Yield the places of a node's data in packages that were copied, as into a model folder."""
    for package in code:
        for index, part in enumerate(root.parts[:-1]):
            if part == package.name:
                yield package.joinpath(*root.parts[index + 1 :])


def _iter_reader_paths(config: Config, root: Path, code: Collection[Path]) -> Iterator[Path]:
    """Yield the files and folders below `root` that the keys of a reader name."""
    if config.data.dataset.name is not None:
        return
    settings = dict(config.data.dataset.reader[1])
    for pattern in (settings.get("files") or settings.get("folder") or ".", settings.get("test")):
        if not isinstance(pattern, str):
            continue
        if (folder := (root / pattern).resolve()).is_dir():
            paths = [*folder.glob("*/")] if _has_code(folder, code) else [folder]
        else:
            # Readers also take FEB.CSV, and rotated logs such as feb.csv.1.
            stem, suffix = os.path.splitext(pattern)
            paths = []
            for ending in (suffix, suffix.upper(), f"{suffix}[.-]*"):
                with suppress(ValueError, NotImplementedError):  # the reader reports the pattern
                    paths += root.glob(stem + ending)
        yield from (path.resolve() for path in paths if not _has_code(path, code))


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
    common = {path for path, nodes in nodes_by_path.items() if nodes.issuperset(devices)}
    individual = nodes_by_path.keys() - (common if len(devices) > 1 else ())
    owners = {}
    for path, nodes in nodes_by_path.items():
        if path in individual:
            has_modules = path.is_relative_to(app) and any(path.glob("*.py"))
            is_read = path in read_from_code or path in common or has_modules
            owners[path] = DataOwners(frozenset(nodes), is_read)
        elif not individual.isdisjoint(path.parents):  # or it would be that folder's owner's alone
            owners[path] = DataOwners(frozenset({CLOUD, *nodes}))
    return owners
