"""Finds the paths that a topology names as its nodes' data, for `file_rules`.

A node's data may lie among the code, which goes to all nodes, but the data must reach only that
node. So each path that `data.root` or `app.node_config` names gets owners: the nodes that read the
path. The target of a link in the data belongs to the link's owners. A path that fits a pattern such
as data/{name} without being a present node's data has no owners, and stays behind.
"""

from __future__ import annotations

import glob
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from hierfl.config.node_config import AppNodeConfigs
from hierfl.config.schema import Config
from hierfl.config.tree import CLOUD

_PLACEHOLDER_PATTERN = re.compile(r"\{(?:name|edge|partition-id)\}")


@dataclass(frozen=True)
class DataOwners:
    """The nodes whose data a file or folder is.

    Attributes:
        nodes: the nodes that read the path, which may include the cloud; empty if the path is meant
            for a name that is not in the topology.
        is_read_from_code: whether these nodes may look for the path in their copy of the code.
        is_common: whether the topology gives the path to every device alike.
    """

    nodes: frozenset[str]
    is_read_from_code: bool = True
    is_common: bool = False


def find_data_owners(config: Config, code: Collection[Path] = ()) -> dict[Path, DataOwners]:
    """Return the owners of `data.root`, or of the paths in `app.node_config`, by resolved path.

    Whatever else fits the patterns in these keys is data too, and so is what links in the data lead
    to.

    Args:
        config: the topology.
        code: resolved modules and packages. In a `data.root` that contains such code, or that all
            nodes share beside such code, only the files that the reader names are data.

    Raises:
        ConfigError: if `app.node_config` is wrong.
    """
    if config.app is not None:
        code = [app := config.app.path.expanduser().resolve()]
        owners = _find_app_data_owners(config, app)
    else:
        owners = _find_root_owners(config, code)
    if not has_only_public_data(config):
        _add_link_targets(config, owners, code)
    return owners


def locate_node_data(config: Config) -> dict[str, list[Path]]:
    """Return the resolved paths that each node may read, whether or not they exist yet."""
    configs = AppNodeConfigs(config)
    return {
        node: [
            Path(os.path.realpath(path))
            for path in (config.data_root(node), *configs.select_texts(node).values())
            if path
        ]
        for node in (CLOUD, *config.tree.devices)
    }


def find_innermost(path: Path, owners: Mapping[Path, DataOwners]) -> DataOwners | None:
    """Return the owners of a resolved path, or else of the nearest folder above it, or None."""
    return owners.get(path) or next(filter(None, map(owners.get, path.parents)), None)


def has_only_public_data(config: Config) -> bool:
    """Return whether all nodes share a built-in data set, which none of the user's code loads."""
    name = config.data.dataset.name
    return not (config.app or config.data.is_own or name is None or ":" in f"{name}{config.task}")


def list_fitting_paths(pattern: Path) -> list[Path]:
    """Return the paths that fit a pattern such as data/{name}, for a device of any name."""
    texts = _PLACEHOLDER_PATTERN.split(str(pattern).replace("{role}", "device"))
    return [*map(Path, glob.glob("*".join(map(glob.escape, texts))))]


def _find_root_owners(config: Config, code: Collection[Path]) -> dict[Path, DataOwners]:
    """Return the owners of `data.root`, and of what else fits its pattern."""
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
    owners = {
        path: DataOwners(frozenset(nodes), not is_local, is_common)
        for path, nodes in nodes_by_path.items()
    }
    if (pattern := config.data.root) and (cloud := config.data_root(CLOUD)):
        present = {*owners}
        # With data/{edge}, the cloud's root is data/, and holds the folders of all edges.
        if "{edge}" in pattern.name and pattern.parent == cloud:
            present = {path for path, found in owners.items() if found.nodes != {CLOUD}}
            present.update(_iter_reader_paths(config, cloud, code, only_test=True))
        for place in (pattern, *_iter_copies(pattern, code)):
            owners |= _find_unowned_data(place, present, code)
    return owners


def _find_unowned_data(
    pattern: Path, present: Collection[Path], code: Collection[Path]
) -> dict[Path, DataOwners]:
    """Return the paths that fit a pattern, and resemble the `present` data, but belong to no node.

    A path resembles the data if it is of the same kind: a file, a folder or a package. The kind
    tells a README or a subpackage from the folder of a device that has left.
    """
    if not _PLACEHOLDER_PATTERN.search(str(pattern)):
        return {}
    paths = {Path(os.path.realpath(path)) for path in list_fitting_paths(pattern)}
    kinds = {"folder", *(_describe_kind(path) for path in paths if path in present)}
    if pattern.suffix:
        kinds.add("file")
    above_present = {folder for path in present for folder in path.parents}
    return {
        path: DataOwners(frozenset())
        for path in paths
        if _describe_kind(path) in kinds
        and not any(place in present for place in (path, *path.parents))
        and not (path in above_present or _has_code(path, code))
    }


def _describe_kind(path: Path) -> str:
    if not os.path.isdir(path):
        return "file"
    return "package" if os.path.exists(path / "__init__.py") else "folder"


def _add_link_targets(
    config: Config, owners: dict[Path, DataOwners], code: Collection[Path]
) -> None:
    """Add the target of each link in the data to `owners`, unless the target is a device's data."""
    given = dict(owners)
    project = [(config.folder or Path()).resolve(), *code]
    devices = {*config.tree.devices}
    for start, source in given.items():
        # A pattern such as /mnt/{name} also fits large folders that have nothing to do with this.
        is_near = any(map(start.is_relative_to, project))
        waiting = [start] if source.nodes or is_near else []
        seen = {start}
        while waiting:
            for target in _iter_link_targets(waiting.pop(), given):
                holder = find_innermost(target, given)
                # With data/{edge}, a device's link may lead into the cloud's root, data/.
                is_taken = holder and holder.nodes - (set() if target in given else {CLOUD})
                if source.nodes == {CLOUD} and target in given:  # the link data/west is not its own
                    continue
                if is_taken or target in seen or _has_code(target, [start, *project]):
                    continue
                earlier = owners.get(target) or holder or source
                nodes = source.nodes | earlier.nodes
                is_common = len(devices) > 1 and nodes >= devices
                owners[target] = replace(source, nodes=nodes, is_common=is_common)
                seen.add(target)
                waiting.append(target)
    linked = {path: found for path, found in owners.items() if found is not given.get(path)}
    for path in linked.keys() - given.keys():  # whoever links to a folder reads all of it
        outer = (linked[folder].nodes for folder in path.parents if folder in linked)
        owners[path] = replace(linked[path], nodes=linked[path].nodes.union(*outer))


def _iter_link_targets(folder: Path, others: Collection[Path]) -> Iterator[Path]:
    """Yield where the links below a folder lead, without those in the folders `others`."""
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            is_junction = entry.is_dir() and os.path.realpath(entry) != entry.path
            if entry.is_symlink() or is_junction:
                yield Path(os.path.realpath(entry))
            elif entry.is_dir() and (path := Path(entry)) not in others:
                yield from _iter_link_targets(path, others)


def _has_code(folder: Path, code: Collection[Path]) -> bool:
    return any(path.is_relative_to(folder) for path in code)


def _iter_copies(root: Path, code: Collection[Path]) -> Iterator[Path]:
    """Yield the places of a node's data in packages that were copied, as into a model folder."""
    for package in code:
        for index, part in enumerate(root.parts[:-1]):
            if part == package.name:
                yield package.joinpath(*root.parts[index + 1 :])


def _iter_reader_paths(
    config: Config, root: Path, code: Collection[Path], only_test: bool = False
) -> Iterator[Path]:
    """Yield the files and folders below `root` that the keys of a reader name."""
    if config.data.dataset.name is not None:
        return
    settings = dict(config.data.dataset.reader[1])
    training = None if only_test else settings.get("files") or settings.get("folder") or "."
    for pattern in (training, settings.get("test")):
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
    """Return the owners of the paths that the node configs of a Flower app name.

    A path that all of several devices name is left out, unless it lies within a folder that only
    some nodes name. Paths that fit a value such as data/{name}, but belong to no node, get no
    owners.
    """
    configs = AppNodeConfigs(config)
    devices = config.tree.devices
    project = (config.folder or Path()).resolve()
    # Only the app knows where a relative path starts, so each possible start counts.
    starts = {Path.cwd(), project, app, app.parent}
    nodes_by_path, read_from_code = _find_named_paths(configs, devices, starts, app, project)
    common = {path for path, nodes in nodes_by_path.items() if nodes.issuperset(devices)}
    individual = nodes_by_path.keys() - (common if len(devices) > 1 else ())
    owners = {}
    for path, nodes in nodes_by_path.items():
        if path in individual:
            has_modules = path.is_relative_to(app) and any(path.glob("*.py"))
            is_read = path in read_from_code or path in common or has_modules
            owners[path] = DataOwners(frozenset(nodes), is_read)
        elif not individual.isdisjoint(path.parents):  # or it would be that folder's owner's alone
            owners[path] = DataOwners(frozenset({CLOUD, *nodes}), is_common=True)
    for pattern in _iter_data_patterns(configs, devices, starts, nodes_by_path):
        unowned = _find_unowned_data(pattern, individual, [app])
        owners |= {path: unowned[path] for path in unowned.keys() - common}
    return owners


def _find_named_paths(
    configs: AppNodeConfigs,
    devices: Collection[str],
    starts: Collection[Path],
    app: Path,
    project: Path,
) -> tuple[dict[Path, set[str]], set[Path]]:
    """Find the existing paths that the node configs of the cloud and of the devices name.

    Args:
        configs: the node configs.
        devices: the names of all devices.
        starts: the folders at which a relative path may start.
        app: the app's folder; neither this folder nor a folder above it counts as data.
        project: the topology's folder.

    Returns:
        The nodes that name each resolved path, and the paths that a node may look for in its copy
        of the code.
    """
    nodes_by_path = defaultdict[Path, set[str]](set)
    read_from_code = set()
    for node in (CLOUD, *devices):
        for text in configs.select_texts(node).values():
            for start in starts:
                if not os.path.exists(named := start / os.path.expanduser(text)):
                    continue
                if app.is_relative_to(path := named.resolve()):
                    continue
                nodes_by_path[path].add(node)
                # From the topology's folder, a device's path leads to its host's own data.
                is_from_app = start == app.parent or start == app != project
                if not os.path.isabs(text) and (is_from_app or node == CLOUD):
                    read_from_code.add(path)
    return nodes_by_path, read_from_code


def _iter_data_patterns(
    configs: AppNodeConfigs,
    devices: Collection[str],
    starts: Collection[Path],
    named_paths: Collection[Path],
) -> Iterator[Path]:
    """Yield the devices' values such as data/{name} that fit at least one of `named_paths`."""
    texts = [text for text in configs.select_values(devices).values() if isinstance(text, str)]
    for text in filter(_PLACEHOLDER_PATTERN.search, texts):
        for pattern in (start / os.path.expanduser(text) for start in starts):
            # A value such as "{name}" is a path only if it leads to a present node's data.
            fitting = list_fitting_paths(pattern)
            if any(Path(os.path.realpath(path)) in named_paths for path in fitting):
                yield pattern
