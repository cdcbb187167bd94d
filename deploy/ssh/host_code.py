"""Divides the list of a project's files among the machines of a hosts file."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from hierfl.config import CLOUD, Config
from hierfl.config.node_config import AppNodeConfigs
from hierfl.config.project_files import list_project_files
from hierfl.config.user_modules import iter_module_references
from hierfl.deploy.ssh.desired_state import locate_data_root
from hierfl.deploy.ssh.inventory import HostInventory, InventoryHost
from hierfl.deploy.ssh.units import list_host_nodes
from hierfl.units import join_names


class HostCode:
    """The contents of the hosts' folders of code, read at one moment.

    Args:
        config: the topology as the user wrote it.
        inventory: the hosts.
        private: further files and folders that must not leave this machine.

    Attributes:
        bundle: the project's list of files, and its dependencies.
        files: the contents that every host gets, by path.
        data_by_host: the same for its own nodes' data that lie among the code, and for empty
            folders, which have None.

    Raises:
        ConfigError: if one of the user's modules is missing or cannot be copied.
    """

    def __init__(
        self, config: Config, inventory: HostInventory, private: Iterable[Path | None]
    ) -> None:
        self.bundle = list_project_files(config, [*private, *inventory.login_files])
        self.files = self.bundle.read_files()
        self._shared_paths = set[str]()
        self.data_by_host = {host.name: self._read_data(config, host) for host in inventory.hosts}
        self._cloud_keys = [*AppNodeConfigs(config).select_texts(CLOUD)]

    def describe_other_files(self) -> list[str]:
        """Return the lines that name all but the code, to be printed before anything is sent."""
        owners = self.bundle.node_data
        sent = {
            path: owners[path]
            for data in self.data_by_host.values()
            for path in data
            if path in owners
        }
        lines = replace(self.bundle, node_data=sent).describe_other_files()
        if self._shared_paths:
            lines.append(
                "warning: these data of several hosts' devices are left out of the code: "
                f"{join_names(sorted(self._shared_paths))}; put {{name}} into data.root"
            )
        if self._cloud_keys:
            lines.append(
                f"Every host gets {join_names(self._cloud_keys)} of app.node_config.cloud. "
                "Keep the ServerApp's secrets in a file on its host."
            )
        return lines

    def _read_data(self, config: Config, host: InventoryHost) -> dict[str, bytes | None]:
        if not _may_read_data_from_code(config, host):
            return dict.fromkeys(self.bundle.list_empty_folders())
        nodes = {*list_host_nodes(config, host)}
        own = {}
        for path, owners in self.bundle.node_data.items():
            if config.data.is_own and owners & nodes and owners - nodes - {CLOUD}:
                self._shared_paths.add(path)
            else:
                own[path] = owners
        files = replace(self.bundle, paths=(), node_data=own).read_files(nodes)
        return {**files, **dict.fromkeys(self.bundle.list_empty_folders(nodes))}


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
