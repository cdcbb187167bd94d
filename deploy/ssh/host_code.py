"""Divides the list of a project's files among the machines of a hosts file.

Every host gets the user's code. But a project's folder may also hold the data of nodes, and a host
must get only its own nodes' data. If all of these data travel with the code, the host's `data.root`
is pointed at the copy; otherwise the user gets a warning.
"""

from __future__ import annotations

import glob
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice
from pathlib import Path, PurePosixPath

from hierfl.config import CLOUD, Config
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.node_config import AppNodeConfigs
from hierfl.config.user_modules import find_import_root, iter_module_references
from hierfl.deploy.ssh.desired_state import locate_data_root
from hierfl.deploy.ssh.inventory import HostInventory, InventoryHost
from hierfl.deploy.ssh.units import list_host_nodes, locate_cloud_data
from hierfl.shipping.code_bundle import is_code
from hierfl.shipping.exported_files import list_node_patterns
from hierfl.shipping.file_routes import FileReason, FileRoute
from hierfl.shipping.project_files import list_project_files
from hierfl.units import join_names

_NOTE_PATTERN = re.compile(r"/(\.|readme)", re.IGNORECASE)
"""Matches hidden files and READMEs, which are no data but may keep an empty folder in Git."""

_HARMLESS_REASONS = (
    FileReason.CACHE,
    FileReason.BROKEN_LINK,
    FileReason.PRIVATE_KEY,
    FileReason.COMMAND_FILE,
    FileReason.UNOWNED_DATA,
)
"""The reasons for not sending a file in a node's `data.root` that cost the node no data."""


class HostCode:
    """The contents of the hosts' folders of code, read at one moment.

    Args:
        config: the topology as the user wrote it.
        inventory: the hosts.
        private: further files and folders that must not leave this machine.
        hosts_with_copies: the hosts whose `data.root` the caller leads to a separate copy.

    Attributes:
        bundle: the project's list of files, and its dependencies.
        files: the contents that every host gets, by path.
        data_by_host: for each host, the contents of its own nodes' data that lie among the code, by
            path; an empty folder has None.

    Raises:
        ConfigError: if one of the user's modules is missing or cannot be copied.
    """

    def __init__(
        self,
        config: Config,
        inventory: HostInventory,
        private: Iterable[Path | None],
        hosts_with_copies: Collection[str] = (),
    ) -> None:
        private = [*private, *inventory.login_files]
        self.bundle = list_project_files(config, private)
        self.bundle.check_keys()
        self.bundle.check_imports()
        self._patterns = list_node_patterns(config, private, self.bundle)
        self.files = self.bundle.read_files()
        self._common_folders = dict.fromkeys(self.bundle.list_empty_folders())
        self._routes_by_node = defaultdict[str, dict[str, FileRoute]](dict)
        for path, route in self.bundle.routes.items():
            for node in route.nodes or ():
                self._routes_by_node[node][path] = route
        self._shared_paths = set[str]()
        self.data_by_host = {host.name: self._read_data(config, host) for host in inventory.hosts}
        self._cloud_keys = [*AppNodeConfigs(config).select_texts(CLOUD)]
        self._folder_warnings = [
            line for host in inventory.hosts for line in _describe_common_folder(config, host)
        ]
        self._roots_by_host: dict[str, PurePosixPath] = {}
        self._hosts_with_other_root: list[str] = []
        if config.app is None and config.data.root:
            needed = self._list_needed_paths(config)
            for host in inventory.hosts:
                if host.name not in hosts_with_copies and _may_read_data_from_code(config, host):
                    self._choose_root(config, host, needed)

    def name_common_files(self, config: Config) -> Config:
        """Return the hosts' configuration, with the `include_files` of `list_node_patterns`."""
        if self._patterns is None:
            return config
        return replace_config_values(config, {"include_files": self._patterns})

    def point_to_data(self, host: InventoryHost) -> InventoryHost:
        """Return a host whose nodes read the data that are sent with the code, if there are any."""
        if host.data is not None or host.name not in self._roots_by_host:
            return host
        root = host.paths.code / self._roots_by_host[host.name]
        return host.model_copy(update={"data": str(root)})

    def describe_other_files(self) -> list[str]:
        """Return lines on the files other than code, to be printed before anything is sent."""
        sent = {path for data in self.data_by_host.values() for path in data}
        unsent = dict.fromkeys(
            self.bundle.node_data.keys() - sent, FileRoute(FileReason.LOCAL_DATA)
        )
        lines = replace(self.bundle, routes={**self.bundle.routes, **unsent}).describe_other_files()
        if self._roots_by_host:
            lines.append(
                f"On {join_names([*self._roots_by_host])}, data.root leads all nodes to the data "
                "that are sent with the code, and not into paths.state. If a host has data of its "
                "own, give it `data` in the hosts file."
            )
        if self._hosts_with_other_root:
            lines.append(
                f"warning: on {join_names(self._hosts_with_other_root)}, data.root does not lead "
                "to the data that are sent with the code, but to the host's own: it has `data` in "
                "the hosts file, or not all of its nodes' data are sent"
            )
        if self._shared_paths:
            lines.append(
                "warning: these data of several hosts' devices are left out of the code: "
                f"{join_names(sorted(self._shared_paths))}; put {{name}} into data.root"
            )
        lines += self._folder_warnings
        if self._cloud_keys:
            lines.append(
                f"Every host gets {join_names(self._cloud_keys)} of app.node_config.cloud. "
                "Keep the ServerApp's secrets in a file on its host."
            )
        return lines

    def _read_data(self, config: Config, host: InventoryHost) -> dict[str, bytes | None]:
        if not _may_read_data_from_code(config, host):
            return {**self._common_folders}
        nodes = {*list_host_nodes(config, host)}
        allowed = nodes | {CLOUD}
        routes: dict[str, FileRoute] = {}
        for node in nodes:
            routes |= self._routes_by_node[node]
        own = {}
        for path, route in sorted(routes.items()):
            if config.data.is_own and not allowed.issuperset(self.bundle.node_data.get(path, ())):
                self._shared_paths.add(path)
            else:
                own[path] = route
        data = replace(self.bundle, routes=own)
        folders = dict.fromkeys(data.list_empty_folders(nodes))
        return {**data.read_files(nodes), **self._common_folders, **folders}

    def _choose_root(
        self, config: Config, host: InventoryHost, needed: Mapping[Path | None, set[str]]
    ) -> None:
        """Decide whether a host's `data.root` leads to the data that are sent with the code.

        It does if the host is sent all of its nodes' data, and has no `data` in the hosts file. A
        host that is sent data to which its `data.root` does not lead is noted for a warning.
        """
        nodes = list_host_nodes(config, host)
        devices = {config.data_root(node) for node in nodes if config.tree.roles[node] == "device"}
        readers = devices | {config.data_root(node) for node in nodes if node == CLOUD}
        sent = {**self.files, **self.data_by_host[host.name]}
        # An empty folder alone is no data. Beside devices, the cloud needs none.
        served = {
            data_root
            for data_root in readers
            if any(sent.get(path) is not None for path in needed[data_root])
        }
        is_complete = all(needed[data_root] <= sent.keys() for data_root in readers)
        has_all = served and devices <= served and is_complete
        root = self._locate_in_code(config.data.root)
        if root and has_all and host.data is None:
            self._roots_by_host[host.name] = root
        elif any(self.data_by_host[host.name].values()) and not (
            PurePosixPath(host.data or "").is_relative_to(host.paths.code)
        ):
            self._hosts_with_other_root.append(host.name)

    def _list_needed_paths(self, config: Config) -> dict[Path | None, set[str]]:
        """Return the data among the code, by the innermost of the nodes' roots that has them."""
        needed = {config.data_root(node): set[str]() for node in (CLOUD, *config.tree.devices)}
        roots = {place: root for root in needed if (place := self._locate_in_code(root))}
        for text, route in self.bundle.routes.items():
            path = PurePosixPath(text)
            root = next(filter(None, map(roots.get, (path, *path.parents))), None)
            if root and route.reason not in _HARMLESS_REASONS and _may_be_data(text):
                needed[root].add(str(path))
        # Outside of the packages, only the files that include_files names have been looked at.
        for place, root in roots.items():
            if needed[root] and not any(map(Path(place).is_relative_to, self.bundle.sources)):
                needed[root].update(islice(self._iter_unlisted_data(place), 1))  # one is enough
        return needed

    def _iter_unlisted_data(self, place: PurePosixPath) -> Iterator[str]:
        """Yield the data in a folder that have no route, also those behind links."""
        folder = self.bundle.root / place
        for name in glob.iglob("**", root_dir=folder, recursive=True):
            path = Path(place, name).as_posix()
            if path not in self.bundle.routes and _may_be_data(path) and (folder / name).is_file():
                yield path

    def _locate_in_code(self, path: Path | None) -> PurePosixPath | None:
        """Return a path relative to the code's folder; None unless it lies below that folder."""
        if path is None or self.bundle.root not in (path := Path(os.path.abspath(path))).parents:
            return None
        return PurePosixPath(*path.relative_to(self.bundle.root).parts)


def find_absent_code(config: Config) -> str:
    """Return an app's folder, or a module that a topology names, if it is not here; else ""."""
    if config.app is not None:
        return "" if config.app.path.exists() else str(config.app.path)
    for module, _ in iter_module_references(config):
        try:
            find_import_root(module)
        except ModuleNotFoundError:
            return f"module {module}"
    return ""


def _describe_common_folder(config: Config, host: InventoryHost) -> Iterator[str]:
    """Yield warnings if a host's `data` replaces several folders of the topology's `data.root`."""
    if host.data is None or host.copy_data or config.app is not None or not config.data.is_own:
        return
    on_host = replace_config_values(config, {"data.root": Path(host.data)})
    devices = [
        node for node in list_host_nodes(config, host) if config.tree.roles[node] == "device"
    ]
    if len({*map(config.data_root, devices)}) > len({*map(on_host.data_root, devices)}):
        yield (
            f"warning: {join_names(devices)} all get the folder {host.data} on {host.name}. To "
            "give each its own, put {name} into this host's `data`"
        )
    test_folder = config.data_root(CLOUD)
    is_given = test_folder not in map(config.data_root, devices)
    place = locate_cloud_data(config, host)
    if place and is_given and test_folder and test_folder.is_dir():
        yield (
            f"The cloud's test data are not sent. It reads them from {place} on {host.name}, "
            "if that folder exists."
        )


def _may_be_data(path: str) -> bool:
    return not (is_code(path) or _NOTE_PATTERN.search(path))


def _may_read_data_from_code(config: Config, host: InventoryHost) -> bool:
    """Return False if hierfl's own reader loads the nodes' data from another folder."""
    root = locate_data_root(config, host)
    keys = {key for _, key in iter_module_references(config)}
    return (
        config.app is not None
        or not keys.isdisjoint(["task", "data.dataset"])
        or root is None
        or root.is_relative_to(host.paths.code)
    )
